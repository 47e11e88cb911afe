apiVersion: infctl/v1
kind: Drill
metadata: {name: daemon-killed}
spec:
  title: The node daemon is killed and adopts its groups again
  about: >
    The daemon dies while streams are running and is restarted after 5 seconds. The engines keep serving, and the new
    daemon adopts their launches without restarting them.
  faults:
    - {act: kill, part: daemon, afterSeconds: 1, lastsSeconds: 5}
  limits: {groups: 2}
  promise: {pauseSeconds: 3, firstTokenSeconds: 5, readySeconds: 30}
