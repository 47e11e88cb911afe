apiVersion: infctl/v1
kind: Drill
metadata: {name: cut-worker-from-etcd}
spec:
  title: A node is partitioned from etcd
  about: >
    Traffic between a node daemon and etcd is dropped for 14 seconds, longer than its lease, so its endpoint expires.
    The engine keeps running, and still gets new requests. Afterwards the same launch is published again without a
    restart.
  faults:
    - {act: cut, part: worker-etcd, afterSeconds: 1, lastsSeconds: 14}
  promise: {pauseSeconds: 5, firstTokenSeconds: 5, readySeconds: 30}
