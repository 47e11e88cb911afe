# infctl apply -f group.yaml: one worker group: an SGLang instance with all its ranks. See docs/reference/specs.md.
apiVersion: infctl/v1
kind: Group
metadata:
  name: llama-a
spec:
  pool: llama
  hosts:                            # or, for a single host without pinned GPUs, `node: gpu-01`
    - node: gpu-01
      gpus: [0, 1]                  # indexes or UUIDs; indexes shift when a GPU drops out
  # - node: gpu-02                  # one launch spans all hosts, and the first is the owner; docs/operate/groups.md
  #   gpus: [0, 1]                  # ranks spread evenly, so tensorParallel would be 4 here
  role: unified                     # or prefill, decode
  engine: sglang                    # or sim
  python: /opt/sglang/bin/python    # SGLang's own environment, never infctl's
  # image: docker.io/lmsysorg/sglang:latest   # in place of python; docs/operate/containers.md
  # mounts: [/data/adapters]
  modelPath: /models/llama-3.1-8b   # or a Hugging Face id, owner/name[@ref]; then leave `tokenizer` out
  tokenizer: /models/llama-3.1-8b/tokenizer.json
  revision: ""                      # a prefix of the model's digest, or a label; empty: computed from the files
  tensorParallel: 2
  pipelineParallel: 1
  dataParallel: 1
  expertParallel: 1
  maxRunning: 64                    # omit it to let SGLang choose
  maxQueued: 128
  enginePlugin: true                # SGLang's own parsers; grammars and penalties continue after a fault
  standby: false                    # keep the next launch waiting, so that a restart skips SGLang's imports
  engineArgs: ["--mem-fraction-static", "0.85"]
  env: {}                           # stored and shown in plain text: no secrets
  port: 0                           # 0: chosen by the daemon; a group uses 300 consecutive ports
  restart:
    firstDelaySeconds: 2
    maxDelaySeconds: 60
    attempts: 5                     # restarts per interval; after that the group is marked failed
    intervalSeconds: 600
    loadDeadlineSeconds: 900
    canaryDeadlineSeconds: 60
    retryFailed: true
  drain:
    handOverSeconds: 120            # start migrating streams to other groups
    deadlineSeconds: 900            # SIGKILL any remaining processes
    killGraceSeconds: 30            # SIGTERM is sent this long before the deadline
  health:
    hangSeconds: 300                # a stall with no other evidence ends the launch after this long
    warmup: true                    # run what compiles on first use before the endpoint is published
    warmupServed: false             # with warmup: false, still run what the pool has been serving
