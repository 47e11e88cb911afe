apiVersion: infctl/v1
kind: Drill
metadata: {name: replace-lost-node}
spec:
  title: A node dies and its replica is replaced on another
  about: >
    A node's daemon and engine are killed, and its streams migrate. After about a minute the controller fences the group
    and starts another on the remaining node. Only then does the host come back.
  faults:
    - {act: kill, part: host, afterSeconds: 1, lastsSeconds: 150}
  limits: {seconds: 240}
  promise: {pauseSeconds: 5, firstTokenSeconds: 5, readySeconds: 30}
