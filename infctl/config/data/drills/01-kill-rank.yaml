apiVersion: infctl/v1
kind: Drill
metadata: {name: kill-rank}
spec:
  title: A rank is killed mid-stream
  about: >
    One rank of the busiest group dies, as after an Xid or a segmentation fault. Its streams migrate to another group,
    the whole launch is stopped, and the group restarts.
  faults:
    - {act: kill, part: rank, which: busy, afterSeconds: 1}
  promise: {pauseSeconds: 5, firstTokenSeconds: 5, readySeconds: 60}
