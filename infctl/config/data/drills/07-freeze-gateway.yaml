apiVersion: infctl/v1
kind: Drill
metadata: {name: freeze-gateway}
spec:
  title: A gateway freezes, loses its streams, and wakes up
  about: >
    The busiest gateway is frozen for 16 seconds, longer than its lease. Another gateway takes over its streams; after
    waking up, the first must neither overwrite their state nor send more tokens.
  faults:
    - {act: freeze, part: gateway, afterSeconds: 1, lastsSeconds: 16}
  traffic: {perSecond: 1.5, tokens: 100}
  promise: {pauseSeconds: 30, firstTokenSeconds: 35, readySeconds: 30}
