apiVersion: infctl/v1
kind: Drill
metadata: {name: freeze-rank}
spec:
  title: A rank hangs without exiting
  about: >
    One rank of the busiest group freezes mid-stream, as in a collective that never returns. No connection closes and no
    process exits. Its streams migrate to another group. The launch is killed after 10 s, or after as long as its start
    took. The rank goes on after 30 s if it is still there.
  faults:
    - {act: freeze, part: rank, which: busy, afterSeconds: 1, lastsSeconds: 30}
  promise: {pauseSeconds: 10, firstTokenSeconds: 10, readySeconds: 60}
