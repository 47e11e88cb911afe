apiVersion: infctl/v1
kind: Drill
metadata: {name: burst}
spec:
  title: A burst of requests exceeds capacity
  about: >
    480 requests for one group arrive at once. Those that are admitted complete; the others queue and are then rejected
    with a retryable error. Running streams continue. Interactive requests, and those of another API key, arrive later
    and are served ahead of the queue.
  faults:
    - {act: burst, part: clients, count: 480, afterSeconds: 1}
  traffic: {tokens: 80, oneGroup: true}
  promise: {pauseSeconds: 10, firstTokenSeconds: 45, readySeconds: 10, errors: [overloaded]}
