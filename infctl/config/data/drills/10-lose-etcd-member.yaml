apiVersion: infctl/v1
kind: Drill
metadata: {name: lose-etcd-member}
spec:
  title: One of three etcd members is lost
  about: >
    A member is killed and restarted after 6 seconds. The other two keep quorum, and clients must not be affected.
  faults:
    - {act: kill, part: etcd, afterSeconds: 1, lastsSeconds: 6}
  promise: {pauseSeconds: 3, firstTokenSeconds: 5, readySeconds: 30}
