# infctl apply -f pool.yaml. See docs/reference/specs.md.
apiVersion: infctl/v1
kind: Pool
metadata:
  name: llama
spec:
  model: llama-3.1-8b               # the model name that clients request
  # aliases: [default, gpt-4o-mini] # other names for it
  minReady: 1
  launchWaitSeconds: 1800           # with no group ready, requests wait this long for one that is starting; 0: off
  routing: cache-aware              # or least-loaded
  cacheWaitSeconds: 120             # if caches thrash, a step waits this long for its turn; 0: off
  seedRequests: false               # true: every sampled request without a seed gets one
  # kvStore: {path: /mnt/kv}        # groups share KV in this folder; see docs/operate/kv-store.md
  budgets:
    disruptions: 1                  # how many groups may be drained at once
    recoveryTokens: 0               # tokens that may be replayed at once; 0: each target's prefill rate decides
  canary:                           # every new launch must answer this prompt correctly before it serves
    prompt: Aa Bb Cc Dd Ee Ff Gg
    tokens: 8
    # answer: [464, 16931]          # expected token ids; if omitted, two groups must agree
