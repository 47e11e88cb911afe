# infctl apply -f group.yaml: one worker group, that is one SGLang instance with all its ranks. See docs/groups.md.
apiVersion: infctl/v1
kind: Group
metadata:
  name: llama-a
spec:
  pool: llama
  hosts:                            # or, for one host whose GPUs are not named, `node: gpu-01`
    - node: gpu-01
      gpus: [0, 1]                  # indexes, or UUIDs, which stay when a GPU falls out and the others move up
  # - node: gpu-02                  # more hosts: one launch over all of them, the first is the owner; docs/groups.md
  #   gpus: [0, 1]                  # ranks spread evenly, so tensorParallel would be 4 here
  role: unified                     # or prefill, decode
  engine: sglang                    # or sim
  python: /opt/sglang/bin/python    # SGLang's own environment, never infctl's
  modelPath: /models/llama-3.1-8b   # or a Hugging Face id, owner/name[@ref]; then leave `tokenizer` out
  tokenizer: /models/llama-3.1-8b/tokenizer.json
  revision: ""                      # the beginning of its digest, or a label; empty: worked out from the files
  tensorParallel: 2
  pipelineParallel: 1
  dataParallel: 1
  expertParallel: 1
  maxRunning: 64                    # both caps are required: an engine without them queues without end
  maxQueued: 128
  engineArgs: ["--mem-fraction-static", "0.85"]
  env: {}                           # kept and shown in plain text: no secrets
  port: 0                           # chosen by the daemon; the 300 ports from it on are the group's
  restart:
    firstDelaySeconds: 2
    maxDelaySeconds: 60
    attempts: 5                     # within the interval; then the group stays down and says so
    intervalSeconds: 600
    loadDeadlineSeconds: 900
    canaryDeadlineSeconds: 60
  drain:
    handOverSeconds: 120            # from here on streams are handed to other groups
    deadlineSeconds: 900            # SIGKILL, if anything is left then
    killGraceSeconds: 30            # SIGTERM comes this long before
  health:
    hangSeconds: 300                # a stall with no other evidence ends the launch after this long
    warmup: true                    # run what compiles on first use before the endpoint is published
