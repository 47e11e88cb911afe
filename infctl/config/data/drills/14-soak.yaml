apiVersion: infctl/v1
kind: Drill
metadata: {name: soak}
spec:
  title: Two minutes of traffic with repeated worker crashes
  about: >
    At up to 50 requests a second and 200 at once, a rank or the whole of the busiest worker is killed four times. Every
    request must complete, and the cluster must recover before the next crash.
  faults:
    - {act: kill, part: rank, which: busy, afterSeconds: 10}
    - {act: kill, part: worker, which: busy, afterSeconds: 42}
    - {act: kill, part: rank, which: busy, afterSeconds: 74}
    - {act: kill, part: worker, which: busy, afterSeconds: 106}
  traffic: {perSecond: 50, tokens: 20, most: 200}
  limits: {seconds: 240}
  promise: {pauseSeconds: 10, firstTokenSeconds: 30, readySeconds: 60}
