apiVersion: infctl/v1
kind: Drill
metadata: {name: freeze-etcd}
spec:
  title: etcd stops responding
  about: >
    All etcd members are frozen for 12 seconds, longer than a lease. Nothing may be fenced, restarted or migrated:
    streams continue and new requests are accepted. Endpoints expire when etcd wakes up, and are published again.
  faults:
    - {act: freeze, part: etcd, afterSeconds: 1, lastsSeconds: 12}
  limits: {groups: 2}
  promise: {pauseSeconds: 3, firstTokenSeconds: 5, readySeconds: 30}
