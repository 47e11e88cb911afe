apiVersion: infctl/v1
kind: GroupList
metadata:
  revision: 0
items:
- apiVersion: infctl/v1
  kind: Group
  metadata:
    name: a
    createdAt: '2026-01-02T03:04:05.678Z'
  spec:
    pool: p
    node: n1
    hosts:
    - node: n1
      gpus: []
    role: unified
    engine: sim
    python: ''
    modelPath: /m
    tokenizer: ''
    revision: ''
    tensorParallel: 2
    pipelineParallel: 1
    dataParallel: 1
    expertParallel: 1
    maxRunning: 4
    maxQueued: 8
    contextLength: 0
    deterministic: false
    enginePlugin: true
    standby: false
    port: 0
    engineArgs: []
    env:
      K: V
    restart:
      firstDelaySeconds: 2.0
      maxDelaySeconds: 60.0
      attempts: 5
      intervalSeconds: 600.0
      loadDeadlineSeconds: 900.0
      canaryDeadlineSeconds: 60.0
      retryFailed: true
    drain:
      handOverSeconds: 120.0
      deadlineSeconds: 900.0
      killGraceSeconds: 30.0
    health:
      hangSeconds: 300.0
      warmup: true
      warmupServed: false
  status:
    phase: Ready
    reason: null
    message: null
    hint: null
    ready: true
    conditions:
    - type: Live
      status: 'True'
      reason: Answers
      message: null
      since: '2026-01-02T03:04:05.678Z'
    - type: Ready
      status: 'True'
      reason: Serves
      message: null
      since: '2026-01-02T03:04:05.678Z'
    ownerHeard: true
    generation: 3
    launch: a-abcdefgh
    pid: 4321
    processes: 4
    restarts: 2
    hosts: []
    url: http://127.0.0.1:12000
    observedSpec: null
    outdated: false
    managed: false
    spare: false
    slow: false
    lastFault:
      reason: process-exited
      launch: a-old
      at: '2026-01-02T03:04:05.678Z'
    killAt: null
    retryAt: null
    standby: null
    startSeconds: {}
    updatedAt: '2026-01-02T03:04:05.678Z'
- apiVersion: infctl/v1
  kind: Group
  metadata:
    name: new
    createdAt: null
  spec:
    pool: p
    node: n1
    hosts:
    - node: n1
      gpus: []
    role: unified
    engine: sim
    python: ''
    modelPath: /m
    tokenizer: ''
    revision: ''
    tensorParallel: 1
    pipelineParallel: 1
    dataParallel: 1
    expertParallel: 1
    maxRunning: 4
    maxQueued: 8
    contextLength: 0
    deterministic: false
    enginePlugin: true
    standby: false
    port: 0
    engineArgs: []
    env: {}
    restart:
      firstDelaySeconds: 2.0
      maxDelaySeconds: 60.0
      attempts: 5
      intervalSeconds: 600.0
      loadDeadlineSeconds: 900.0
      canaryDeadlineSeconds: 60.0
      retryFailed: true
    drain:
      handOverSeconds: 120.0
      deadlineSeconds: 900.0
      killGraceSeconds: 30.0
    health:
      hangSeconds: 300.0
      warmup: true
      warmupServed: false
  status:
    phase: null
    reason: null
    message: null
    hint: null
    ready: false
    conditions: null
    ownerHeard: null
    generation: null
    launch: null
    pid: null
    processes: null
    restarts: null
    hosts: []
    url: null
    observedSpec: null
    outdated: false
    managed: false
    spare: false
    slow: false
    lastFault: null
    killAt: null
    retryAt: null
    standby: null
    startSeconds: {}
    updatedAt: null
