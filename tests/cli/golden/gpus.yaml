apiVersion: infctl/v1
kind: GpuList
metadata:
  revision: 0
items:
- apiVersion: infctl/v1
  kind: Gpu
  metadata:
    name: gpu-8a3f21c0-0000-0000-0000-000000000001
    createdAt: null
  spec: null
  status:
    node: n1
    index: 0
    uuid: GPU-8a3f21c0-0000-0000-0000-000000000001
    pci: 00000000:18:00
    model: NVIDIA H200
    memoryBytes: 151397597184
    driver: 570.86.15
    state: ok
    reason: null
    message: null
    action: null
    held: false
    cordoned: false
    recoveryAction: none
    groups:
    - a
    findings: []
    since: '2026-01-02T03:04:05.678Z'
- apiVersion: infctl/v1
  kind: Gpu
  metadata:
    name: gpu-8a3f9d11-0000-0000-0000-000000000002
    createdAt: null
  spec: null
  status:
    node: n1
    index: 1
    uuid: GPU-8a3f9d11-0000-0000-0000-000000000002
    pci: 00000000:2a:00
    model: NVIDIA H200
    memoryBytes: 151397597184
    driver: 570.86.15
    state: lost
    reason: xid-79
    message: GPU has fallen off the bus
    action: Reboot the node.
    held: true
    cordoned: false
    recoveryAction: node-reboot
    groups:
    - a
    findings:
    - id: n1-f8
      key: xid-45
      class: app
      source: null
      evidence: null
      count: 1
      cause: n1-f7
      settled: false
      firstAt: '2026-01-02T03:04:05.678Z'
      lastAt: null
    - id: n1-f7
      key: xid-79
      class: reboot
      source: kernel-log
      evidence: 'Xid 79: GPU has fallen off the bus.'
      count: 3
      cause: null
      settled: true
      firstAt: '2026-01-02T03:04:05.678Z'
      lastAt: '2026-01-02T03:04:05.678Z'
    since: '2026-01-02T03:04:05.678Z'
