apiVersion: infctl/v1
kind: Drill
metadata: {name: disk-full}
spec:
  title: A rank dies while the node daemon's disk is full
  about: >
    For 10 seconds every write of the node daemon fails, as on a full disk, and a rank dies meanwhile. Its streams
    migrate to another group at once; the group restarts when the disk has space again.
  faults:
    - {act: full-disk, part: daemon, afterSeconds: 1, lastsSeconds: 10}
    - {act: kill, part: rank, which: busy, afterSeconds: 2}
  promise: {pauseSeconds: 5, firstTokenSeconds: 5, readySeconds: 90}
