apiVersion: infctl/v1
kind: StreamList
metadata:
  revision: 0
items:
- apiVersion: infctl/v1
  kind: Stream
  metadata:
    name: r2
    createdAt: '2026-01-02T03:04:05.678Z'
  spec: null
  status:
    phase: DECODING
    owner: gw
    term: 1
    attempt: 2
    model: llama
    client: null
    contract: continuable
    contractReason: endpoint-not-deterministic
    group: a
    launch: a-abcdefgh
    promptTokens: 7
    committedTokens: 127
    migrations: 1
    replayedTokens: 134
    preparation: null
    finishReason: null
    error: null
    detached: false
    deadlineAt: null
    updatedAt: null
