apiVersion: infctl/v1
kind: Drill
metadata: {name: lose-request-store}
spec:
  title: A worker dies while Valkey is gone
  about: >
    The gateways' Valkey is killed, and comes back empty after 8 seconds. The busiest group is killed meanwhile. Its
    streams migrate, and new requests are served throughout.
  faults:
    - {act: kill, part: request-store, afterSeconds: 2, lastsSeconds: 8}
    - {act: kill, part: worker, which: busy, afterSeconds: 2}
  promise: {pauseSeconds: 5, firstTokenSeconds: 5, readySeconds: 60}
