apiVersion: infctl/v1
kind: Drill
metadata: {name: freeze-rank}
spec:
  title: A rank hangs, and its process lives
  about: >
    One rank of the busiest group stops in mid-stream, as in a collective that never returns. Nothing is closed and no
    process ends: only silence shows it. Its streams continue in another group, and the launch is ended after 10 s.
  faults:
    - {act: freeze, part: rank, which: busy, afterSeconds: 1, lastsSeconds: 30}
  promise: {pauseSeconds: 10, firstTokenSeconds: 10, readySeconds: 60}
