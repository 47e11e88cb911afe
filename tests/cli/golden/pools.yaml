apiVersion: infctl/v1
kind: PoolList
metadata:
  revision: 0
items:
- apiVersion: infctl/v1
  kind: Pool
  metadata:
    name: p
    createdAt: null
  spec:
    model: llama
    aliases: []
    minReady: 2
    routing: cache-aware
    seedRequests: false
    launchWaitSeconds: 0.0
    cacheWaitSeconds: 120.0
    budgets:
      disruptions: 1
      recoveryTokens: 0
    canary:
      prompt: The quick brown fox jumps over
      tokens: 8
      answer: []
      revision: ''
  status:
    phase: Degraded
    groups: 2
    ready: 1
    revisions:
    - r1
    outdated: 0
    roles: {}
    rollout: null
