apiVersion: infctl/v1
kind: Drill
metadata: {name: two-at-once}
spec:
  title: Two faults at once, chosen by a seed
  about: >
    Two of five faults are injected within the same second. The seed determines which ones and their order, so a run can
    be repeated.
  faults:
    - {act: kill, part: rank, which: busy, afterSeconds: 1}
    - {act: freeze, part: gateway, afterSeconds: 1, lastsSeconds: 14}
    - {act: freeze, part: etcd, afterSeconds: 1, lastsSeconds: 8}
    - {act: kill, part: daemon, afterSeconds: 1, lastsSeconds: 4}
    - {act: leave, part: clients, count: 2, afterSeconds: 1}
  draw: 2
  limits: {groups: 2}
  traffic: {perSecond: 3, tokens: 100, most: 24}
  promise: {pauseSeconds: 40, firstTokenSeconds: 40, readySeconds: 90}
