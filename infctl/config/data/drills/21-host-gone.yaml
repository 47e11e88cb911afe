apiVersion: infctl/v1
kind: Drill
metadata: {name: host-gone}
spec:
  title: A host disappears without closing its connections
  about: >
    One node goes silent at once, as in a power failure: its daemon, its engine and all its network links. Its streams
    migrate to the other node. The host is restarted after 20 seconds.
  faults:
    - {act: cut, part: host, afterSeconds: 1, lastsSeconds: 20}
  promise: {pauseSeconds: 10, firstTokenSeconds: 15, readySeconds: 60}
