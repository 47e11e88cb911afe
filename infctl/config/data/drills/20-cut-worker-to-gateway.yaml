apiVersion: infctl/v1
kind: Drill
metadata: {name: cut-worker-to-gateway}
spec:
  title: Responses from a worker to gateways are dropped
  about: >
    For 8 seconds the tokens of the busiest group are dropped, and no connection breaks. Its streams migrate to another
    group, late tokens are discarded, and the worker is not restarted.
  faults:
    - {act: cut, part: worker-to-gateway, afterSeconds: 1, lastsSeconds: 8}
  promise: {pauseSeconds: 10, firstTokenSeconds: 15, readySeconds: 30}
