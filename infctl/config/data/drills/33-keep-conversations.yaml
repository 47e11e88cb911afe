apiVersion: infctl/v1
kind: Drill
metadata: {name: keep-conversations}
spec:
  title: All groups restart under long conversations
  about: >
    Agents send their whole conversation at each step. Before a group stops, their contexts are prefilled on the other
    one, so every step finds its context cached.
  faults:
    - {act: restart, part: groups, afterSeconds: 1}
  traffic: {tokens: 24, conversationPercent: 25}
  limits: {seconds: 240}
  promise: {pauseSeconds: 3, firstTokenSeconds: 30, readySeconds: 30, moved: 0, cachedEach: 0.9}
