# infctl-gateway --config gateway.yaml: one frontend process.
apiVersion: infctl/v1
kind: GatewayConfig

cluster: default
name: gw-01                         # default: host name and port
endpoints: ["127.0.0.1:2379"]
# etcdTls:                          # mutual TLS: our CN is the user; see docs/etcd.md
#   ca: /etc/infctl/etcd-ca.pem
#   cert: /etc/infctl/gateway.pem
#   key: /etc/infctl/gateway.key
# engineCa: /etc/infctl/engine-ca.pem   # of engines that speak TLS (engineTls in node.yaml)
listen: "0.0.0.0:8080"              # clients; beyond this host they are asked who they are (docs/security.md)
keysFile: /etc/infctl/keys.yaml     # API keys; taken again when it changes
# anonymous: true                   # serve those, too, who show neither a key nor a certificate
# tls:                              # renewed files need no restart
#   cert: /etc/infctl/gateway-tls.pem
#   key: /etc/infctl/gateway-tls.key
#   clientCa: /etc/infctl/clients-ca.pem   # a certificate of it takes the place of a key: its CN is the principal
admin: "127.0.0.1:8081"             # operators, read only
# adminTokenFile: /etc/infctl/admin.token  # needed on any other address; one word, mode 0600
# adminTls:                         # the same keys as tls; with clientCa operators need a certificate and no token
#   cert: /etc/infctl/gateway-tls.pem
#   key: /etc/infctl/gateway-tls.key
# sharePort: true                   # several gateways of this host on one port, each with a name of its own
stopGraceSeconds: 5                 # at SIGTERM streams may finish for so long; then other gateways go on with them
peer: "127.0.0.1:0"                 # other gateways; on several hosts: this one's address, in a private network
# peerTls:                          # in all gateways or in none: they show one another these
#   cert: /etc/infctl/gateway.pem   # with the DNS name gateway.infctl, which only gateways have
#   key: /etc/infctl/gateway.key
#   ca: /etc/infctl/cluster-ca.pem
# maxBodyBytes: 33554432            # larger bodies get a 413; default: 8 MiB, or 24 bytes a token of the longest context
mediaUrlHosts: []                   # hosts that workers may fetch media from: cdn.example.com, "*.example.com", "*"
keepAliveSeconds: 15               # a comment line after this much silence, so that no proxy cuts the stream
stateDir: /var/lib/infctl/gateway   # the routing snapshot (mode 0600: it holds the engines' keys)
logLevel: info                      # debug, info, warning or error; SIGHUP takes it over
snapshotMaxAgeSeconds: 900          # older ones are not served from when etcd is away at the start; 0: never

# traces:                           # OpenTelemetry, docs/observability.md; needs the extra: pip install 'infctl[otel]'
#   endpoint: http://collector:4318 # OTLP over HTTP; or OTEL_EXPORTER_OTLP_ENDPOINT
#   ratio: 0.01                     # of requests without a traceparent; those that meet a fault are always traced

journal:                            # of requests that can be gone on with by another gateway (docs/resume.md)
  mode: interval                    # off, interval, or sync: a token is in etcd before its client has it
  intervalSeconds: 0.25
  quotaBytes: 2147483648            # etcd's --quota-backend-bytes; past 60 % of it nothing new is journalled

admission:                          # more requests than room: docs/overload.md
  maxStreams: 16384                 # each needs two open files
  queueSeconds: 5                   # so long a request waits for room; then it is told when to come back
  interactiveShare: 0.05            # of each group's room, kept for `x-infctl-priority: interactive`
  recoveryShare: 0.05               # and for streams that lost their group

connections:                        # of clients; all of these are the defaults
  headSeconds: 10                   # to deliver the head of the first request
  bodySeconds: 60                   # and the body of each
  idleSeconds: 75                   # without a request; longer than your proxy keeps connections
  slowClientSeconds: 30             # a client that takes nothing for this long is cut off
  most: 16384
  mostPerAddress: 0                 # 0: as many

limits:
  stallSeconds: 2                   # no token for this long, and an unmoved heartbeat: stalled
  requestDeadlineSeconds: 600
  detachGraceSeconds: 15            # not longer than resumeWindow
  resumeWindowSeconds: 120
  migrations: 3                     # moves that one request may make away from faults
