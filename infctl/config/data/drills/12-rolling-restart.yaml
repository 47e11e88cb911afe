apiVersion: infctl/v1
kind: Drill
metadata: {name: rolling-restart}
spec:
  title: Rolling restart of all groups
  about: >
    As in an upgrade, each group finishes its streams and restarts, and the next one starts once it is ready. No stream
    is interrupted and no request is rejected.
  faults:
    - {act: restart, part: groups, afterSeconds: 1}
  promise: {pauseSeconds: 3, firstTokenSeconds: 5, readySeconds: 30, moved: 0}
