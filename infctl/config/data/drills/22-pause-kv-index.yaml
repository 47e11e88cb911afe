apiVersion: infctl/v1
kind: Drill
metadata: {name: pause-kv-index}
spec:
  title: The feed of KV events stops
  about: >
    The daemon of the busiest group leaves all requests for block hashes unanswered until gateways give up on them.
    Long prompts are routed by each gateway's own history meanwhile. No request waits, and no stream migrates.
  faults:
    - {act: freeze, part: kv-index, afterSeconds: 0.5, lastsSeconds: 8.5}
  traffic: {tokens: 30, promptWords: 160}
  promise: {pauseSeconds: 3, firstTokenSeconds: 3, readySeconds: 30, moved: 0}
