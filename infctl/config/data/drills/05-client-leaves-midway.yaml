apiVersion: infctl/v1
kind: Drill
metadata: {name: client-leaves-midway}
spec:
  title: Clients disconnect mid-stream
  about: >
    Three clients close their connections. The engines must abort their requests without affecting other clients.
  faults:
    - {act: leave, part: clients, count: 3, afterSeconds: 1}
  promise: {pauseSeconds: 3, firstTokenSeconds: 5, readySeconds: 10}
