apiVersion: infctl/v1
kind: Drill
metadata: {name: kill-only-replica}
spec:
  title: A pool's only group is killed mid-stream
  about: >
    One rank of the only group dies, and nothing can take over. Its streams and new requests wait for the next launch,
    and then finish.
  faults:
    - {act: kill, part: rank, which: only, afterSeconds: 1}
  promise: {pauseSeconds: 60, firstTokenSeconds: 60, readySeconds: 60}
