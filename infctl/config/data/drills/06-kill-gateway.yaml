apiVersion: infctl/v1
kind: Drill
metadata: {name: kill-gateway}
spec:
  title: A gateway is killed, and its clients reconnect to another
  about: >
    The busiest gateway dies. Its clients reconnect to another gateway, which takes over their streams from the journal
    once the dead gateway's lease has expired. The gateway is restarted after 12 seconds.
  faults:
    - {act: kill, part: gateway, afterSeconds: 1, lastsSeconds: 12}
  traffic: {perSecond: 1.5, tokens: 100}
  promise: {pauseSeconds: 25, firstTokenSeconds: 15, readySeconds: 30}
