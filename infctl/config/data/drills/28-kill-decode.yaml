apiVersion: infctl/v1
kind: Drill
metadata: {name: kill-decode}
spec:
  title: A decode worker dies while generating
  about: >
    Every process of the busiest decode group is killed. Its streams are replayed through another pair, each with a new
    transfer.
  faults:
    - {act: kill, part: decode, which: busy, afterSeconds: 1}
  promise: {pauseSeconds: 5, firstTokenSeconds: 5, readySeconds: 60, kvReleased: true}
