apiVersion: infctl/v1
kind: Drill
metadata: {name: kill-generating-worker}
spec:
  title: A whole worker dies while generating
  about: >
    Every process of the busiest group is killed at once. Its connections break mid-frame, and its streams migrate to
    another group.
  faults:
    - {act: kill, part: worker, which: busy, afterSeconds: 1}
  promise: {pauseSeconds: 5, firstTokenSeconds: 5, readySeconds: 60}
