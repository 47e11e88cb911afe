apiVersion: infctl/v1
kind: Drill
metadata: {name: pause-controller}
spec:
  title: The controller is paused in the middle of a rollout
  about: >
    For 6 seconds the controller must add, change and remove no group, while old and new groups serve. Then it finishes
    the rollout.
  faults:
    - {act: restart, part: replicas, afterSeconds: 1}
    - {act: freeze, part: controller, afterSeconds: 3, lastsSeconds: 6}
  promise: {pauseSeconds: 3, firstTokenSeconds: 5, readySeconds: 30, moved: 0}
