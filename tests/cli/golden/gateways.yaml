apiVersion: infctl/v1
kind: GatewayList
metadata:
  revision: 0
items:
- apiVersion: infctl/v1
  kind: Gateway
  metadata:
    name: gw
    createdAt: '2026-01-02T03:04:05.678Z'
  spec: null
  status:
    phase: Ready
    incarnation: x
    url: http://127.0.0.1:8080
    peer: null
    admin: null
    version: null
    streams: 1
    queued: 0
    snapshotRevision: 9
    snapshotAgeSeconds: 0.25
    updatedAt: '2026-01-02T03:04:05.678Z'
