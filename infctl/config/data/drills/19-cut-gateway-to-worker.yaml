apiVersion: infctl/v1
kind: Drill
metadata: {name: cut-gateway-to-worker}
spec:
  title: Requests from gateways to a worker are dropped
  about: >
    For 8 seconds requests to the busiest group are dropped, while its running streams still arrive. Another group must
    serve new requests; the worker is healthy and is not restarted.
  faults:
    - {act: cut, part: gateway-to-worker, afterSeconds: 1, lastsSeconds: 8}
  promise: {pauseSeconds: 10, firstTokenSeconds: 15, readySeconds: 30}
