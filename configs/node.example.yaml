# infctl-noded --config node.yaml: this host. Groups are not here: they are in etcd (infctl apply -f group.yaml).
apiVersion: infctl/v1
kind: NodeConfig

cluster: default
node: gpu-01                        # default: the host's name
# labels: {rack: r07, switch: s2}   # infctl get, cordon, uncordon and drain choose nodes by them: -l rack=r07
address: 127.0.0.1                  # engines listen here: the IP address by which other hosts reach this one
endpoints: ["127.0.0.1:2379"]       # etcd members
# etcdTls:                          # mutual TLS: our CN is the user; see docs/etcd.md
#   ca: /etc/infctl/etcd-ca.pem
#   cert: /etc/infctl/node.pem
#   key: /etc/infctl/node.key
# engineTls:                        # our engines speak TLS; gateways need engineCa before that (docs/security.md)
#   cert: /etc/infctl/engine.pem    # for `address`
#   key: /etc/infctl/engine.key
#   ca: /etc/infctl/engine-ca.pem
stateDir: /var/lib/infctl/node      # kept over reboots: generations, engine logs
runDir: /run/infctl/node            # key files
logLevel: info                      # debug, info, warning or error; SIGHUP takes it over

# stopGroupsOnExit: true            # default: engines outlive the daemon, and the next one takes them over
# container: auto                   # what holds a launch: systemd, cgroup, session; auto: the best that works

# For groups whose modelPath is a Hugging Face id. Without these, huggingface_hub's own defaults and variables apply.
# hub:
#   cacheDir: /data/huggingface     # under the systemd unit the default is /var/cache/infctl/huggingface/hub
#   tokenFile: /etc/infctl/hf.token # for gated and private models; mode 0600

# The read-only API: infctl logs reads engine output there, gateways ask whether a launch serves. On this host it needs no
# token; on any other address it needs one, or client certificates.
readApi:
  listen: "127.0.0.1:8070"          # default; port 0 takes a free one
  # advertise: "gpu-01.rack2:8070"  # what others are told, where that is not `listen`
  # tokenFile: /etc/infctl/read.token   # one word, mode 0600: openssl rand -hex 32
  # tls:
  #   cert: /etc/infctl/node.pem
  #   key: /etc/infctl/node.key
  #   clientCa: /etc/infctl/clients-ca.pem   # only clients with a certificate of it are served

# The GPUs of this host, see docs/gpu-health.md. All of these are the defaults.
gpu:
  watch: auto                       # where the PCI bus has an NVIDIA GPU; or on, off
  kernelLog: /dev/kmsg              # where Xids are read; needs CAP_SYSLOG. Without it the journal is read
  # nvmlLibrary: /usr/lib64/libnvidia-ml.so.1   # default: the one that the loader finds
  sampleSeconds: 5                  # between two looks through NVML, 1 to 60
  canary: auto                      # off: GPUs are not checked below the model before a start

# Timers are checked against each other: probe, loadsPoll < stall < leaseTtl; handOver < sigterm < drainDeadline.
# All of these are the defaults.
limits:
  probeSeconds: 0.5
  loadsPollSeconds: 1
  stallSeconds: 2
  leaseTtlSeconds: 10
  handOverSeconds: 120
  sigtermSeconds: 870
  drainDeadlineSeconds: 900
  relaunchDelaySeconds: 2
