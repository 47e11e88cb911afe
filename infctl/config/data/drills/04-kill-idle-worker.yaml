apiVersion: infctl/v1
kind: Drill
metadata: {name: kill-idle-worker}
spec:
  title: An idle worker dies
  about: >
    All streams run in one group, and the other group is killed. Clients must not be affected, and the idle group must
    still restart.
  faults:
    - {act: kill, part: worker, which: idle, afterSeconds: 1}
  traffic: {oneGroup: true}
  promise: {pauseSeconds: 3, firstTokenSeconds: 5, readySeconds: 60}
