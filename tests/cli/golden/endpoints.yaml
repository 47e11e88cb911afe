apiVersion: infctl/v1
kind: EndpointList
metadata:
  revision: 0
items:
- apiVersion: infctl/v1
  kind: Endpoint
  metadata:
    name: a
    createdAt: '2026-01-02T03:04:05.678Z'
  spec: null
  status:
    phase: Ready
    pool: p
    node: n1
    generation: 3
    launch: a-abcdefgh
    url: http://127.0.0.1:12000
    model: llama
    revision: r1
    tokenizerDigest: d
    contextLength: 4096
    vocabSize: 512
    maxRunning: 4
    maxQueued: 8
    deterministic: false
    capabilities: []
