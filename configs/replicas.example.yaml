# infctl apply -f replicas.yaml: a pool whose groups the controller places, replaces and rolls out.
# See docs/reference/specs.md. pool.example.yaml has the pool's other keys, group.example.yaml the template's.
apiVersion: infctl/v1
kind: Pool
metadata:
  name: qwen
spec:
  model: qwen3-8b
  minReady: 2
  launchWaitSeconds: 1800           # with no group ready, requests wait this long for one that is starting
  replicas: 4                       # groups qwen-0, qwen-1, ...
  spares: 0                         # extra groups that are loaded, and serve only in place of a missing one
  template:                         # a group's spec without pool, node and hosts; a change rolls out
    python: /opt/sglang/bin/python
    modelPath: Qwen/Qwen3-8B
    tensorParallel: 2
    maxRunning: 64
    maxQueued: 128
  placement:
    nodeSelector: {gpu: h100}       # labels from node.yaml
    spreadBy: rack
    hostsPerGroup: 1
    useGpus: true                   # one free GPU for each rank; false for a CPU or simulated engine
    gpus: []                        # the GPUs that may be used on each node; empty: all
    maxPerNode: 0                   # 0: at most 64
    # gpuModel: H100                # whole words of the name that NVML reports
    # minGpuMemory: 80GB
  # autoscale:
  #   minReplicas: 3
  #   maxReplicas: 8
  #   queue: 1                      # add a group above this many waiting requests per group,
  #   kvUsage: 0.8                  # or above this share of KV memory in use
  #   scaleUpSeconds: 15
  #   scaleDownSeconds: 300
  #   minStaySeconds: 60
  rollout:
    maxSurge: 1                     # extra groups during a rollout, if there are free GPUs
    maxUnavailable: 1               # groups that may be missing if there are none
    canary: 0                       # groups that try the new template before the others follow
    autoPromote: true               # false: wait for `infctl rollout promote` after the canaries
    autoRevert: true
    minHealthySeconds: 10
    progressDeadlineSeconds: 1200
  # For prefill/decode pairs, put replicas, spares, template, placement and autoscale below each of these:
  # prefill: {replicas: 2, template: {...}}
  # decode: {replicas: 4, template: {...}}
