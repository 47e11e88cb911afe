apiVersion: infctl/v1
kind: Drill
metadata: {name: overfill-caches}
spec:
  title: Conversations outgrow the caches
  about: >
    More agents arrive, until their contexts need 120 % of the caches. Those that have room go on with their contexts
    cached, and the others wait for their turn. Without turns, each step would evict the context of the next.
  faults:
    - {act: burst, part: conversations, count: 120, afterSeconds: 1, lastsSeconds: 50}
  traffic: {tokens: 80, conversationPercent: 25}
  limits: {seconds: 240}
  promise: {pauseSeconds: 3, firstTokenSeconds: 120, readySeconds: 10, moved: 0, cachedMean: 0.8}
