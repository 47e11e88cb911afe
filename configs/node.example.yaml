# infctl-noded --config node.yaml: settings of this host. Groups are stored in etcd (infctl apply -f group.yaml).
apiVersion: infctl/v1
kind: NodeConfig

cluster: default
node: gpu-01                        # default: the host's name
# labels: {rack: r07, switch: s2}   # infctl get, cordon, uncordon and drain can select by label: -l rack=r07
address: 127.0.0.1                  # the IP address that engines listen on and other hosts connect to
endpoints: ["127.0.0.1:2379"]       # etcd members
# etcdTls:                          # mutual TLS: the certificate's CN is the etcd user; see docs/operate/etcd.md
#   ca: /etc/infctl/etcd-ca.pem
#   cert: /etc/infctl/node.pem
#   key: /etc/infctl/node.key
# engineTls:                        # TLS for this host's engines; set engineCa on the gateways first (docs/operate/security.md)
#   cert: /etc/infctl/engine.pem    # for `address`
#   key: /etc/infctl/engine.key
#   ca: /etc/infctl/engine-ca.pem
stateDir: /var/lib/infctl/node      # persists across reboots: launch state, engine logs, incidents
runDir: /run/infctl/node            # key files
logLevel: info                      # debug, info, warning or error; reloaded on SIGHUP

# stopGroupsOnExit: true            # default: engines outlive the daemon, and the next daemon adopts them
# container: auto                   # groups a launch's processes: systemd, cgroup, session or auto (best available)

# For groups whose modelPath is a Hugging Face id. Without these, huggingface_hub's own defaults and variables apply.
# hub:
#   cacheDir: /data/huggingface     # under the systemd unit the default is /var/cache/infctl/huggingface/hub
#   tokenFile: /etc/infctl/hf.token # for gated and private models; mode 0600

# For groups with an image.
# images:
#   runtime: auto                   # podman, docker, or auto: the first of them that is installed
#   allowedMounts: [/data/adapters, "/scratch:rw"]   # default: a spec may mount nothing

# The read-only API: infctl logs reads engine output from it, and gateways check launches. On a non-loopback address it
# requires a token or client certificates.
readApi:
  listen: "127.0.0.1:8070"          # default; port 0 picks a free one
  # advertise: "gpu-01.rack2:8070"  # the published address, if it differs from `listen`
  # tokenFile: /etc/infctl/read.token   # one token per line, mode 0600: openssl rand -hex 32
  # tls:
  #   cert: /etc/infctl/node.pem
  #   key: /etc/infctl/node.key
  #   clientCa: /etc/infctl/clients-ca.pem   # require client certificates signed by this CA

# GPU monitoring, see docs/reference/gpu-findings.md. All of these are the defaults.
gpu:
  watch: auto                       # auto: if the PCI bus has an NVIDIA GPU; or on, off
  kernelLog: /dev/kmsg              # source of Xids; without CAP_SYSLOG the journal is read instead
  # nvmlLibrary: /usr/lib64/libnvidia-ml.so.1   # default: the one that the loader finds
  sampleSeconds: 5                  # NVML sampling interval, 1 to 60
  canary: auto                      # off: skip the GPU hardware test before a launch
  canarySeconds: 60                 # its timeout once torch is imported; twice that for the all-reduce
  foreignMemoryMib: 1024            # a launch waits while other processes hold this much of a GPU
  unownedMemoryMib: 2048            # or while more than this is in use without a process
  requireNvml: true                 # false: launch also if NVML does not work
  requireFabric: true               # false: launch on several GPUs also if the NVLink fabric is incomplete

# Constraints: probe, loadsPoll < stall < leaseTtl. All of these are the defaults.
limits:
  probeSeconds: 0.5
  loadsPollSeconds: 1
  stallSeconds: 2
  leaseTtlSeconds: 10
