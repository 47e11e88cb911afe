apiVersion: infctl/v1
kind: Drill
metadata: {name: cut-gateway-from-etcd}
spec:
  title: A gateway is partitioned from etcd
  about: >
    Traffic between the busiest gateway and etcd is dropped for 14 seconds, longer than its lease. Its streams complete,
    and new requests are served by either gateway.
  faults:
    - {act: cut, part: gateway-etcd, afterSeconds: 1, lastsSeconds: 14}
  promise: {pauseSeconds: 10, firstTokenSeconds: 15, readySeconds: 30}
