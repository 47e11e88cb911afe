apiVersion: infctl/v1
kind: Drill
metadata: {name: rolling-upgrade}
spec:
  title: The controller rolls out a new revision of a pool
  about: >
    As with infctl rollout restart, the controller replaces every replica of the pool. Each old group finishes its
    streams, and no request is rejected.
  faults:
    - {act: restart, part: replicas, afterSeconds: 1}
  promise: {pauseSeconds: 3, firstTokenSeconds: 5, readySeconds: 30, moved: 0}
