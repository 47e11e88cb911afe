# infctl-gateway --config gateway.yaml: one gateway.
apiVersion: infctl/v1
kind: GatewayConfig

cluster: default
name: gw-01                         # default: host name and port
endpoints: ["127.0.0.1:2379"]
# requestStore:                     # request data in Valkey or Redis; see docs/operate/request-store.md
#   url: valkeys://valkey.internal:6379
#   passwordFile: /etc/infctl/valkey.password
# etcdTls:                          # mutual TLS: the certificate's CN is the etcd user; see docs/operate/etcd.md
#   ca: /etc/infctl/etcd-ca.pem
#   cert: /etc/infctl/gateway.pem
#   key: /etc/infctl/gateway.key
# engineCa: /etc/infctl/engine-ca.pem   # CA of engines that use TLS (engineTls in node.yaml)
listen: "0.0.0.0:8080"              # clients; any non-loopback address requires authentication (docs/operate/security.md)
keysFile: /etc/infctl/keys.yaml     # API keys; reloaded when the file changes
# anonymous: true                   # also serve clients without a key or certificate
# publicMetrics: true               # serve the engines' /metrics without a key
# openOperatorRoutes: true          # let every client flush caches and profile
# tls:                              # renewed files are picked up without a restart
#   cert: /etc/infctl/gateway-tls.pem
#   key: /etc/infctl/gateway-tls.key
#   clientCa: /etc/infctl/clients-ca.pem   # accept client certificates instead of keys; the CN is the principal
admin: "127.0.0.1:8081"             # operators, read only
# adminTokenFile: /etc/infctl/admin.token  # required on a non-loopback address; one token per line, mode 0600
# adminTls:                         # the same keys as tls; with clientCa, operators use a certificate instead of a token
#   cert: /etc/infctl/gateway-tls.pem
#   key: /etc/infctl/gateway-tls.key
# workers: 4                        # processes that serve clients, one for each core
# sharePort: true                   # let several gateways on this host share the port; each needs its own name
stopGraceSeconds: 5                 # time for streams to finish after SIGTERM; then other gateways take over
restartGraceSeconds: 900            # time for the old process's streams to finish after a restart
peer: "127.0.0.1:0"                 # for other gateways; with several hosts, use this host's private address
# peerTls:                          # mutual TLS between gateways; set it on all of them or on none
#   cert: /etc/infctl/gateway.pem   # with the DNS name gateway.infctl, which only gateways have
#   key: /etc/infctl/gateway.key
#   ca: /etc/infctl/cluster-ca.pem
maxChoices: 2048                    # prompts times n of one request
maxTopLogprobs: 256                 # alternatives for each token
# maxBodyBytes: 33554432            # larger bodies get a 413; default: 8 MiB, or 24 bytes a token of the longest context
mediaUrlHosts: []                   # sources of media: cdn.example.com, "*.example.com", "@public", "file:///photos"
# accessLog: /var/log/infctl-gateway/access.log   # one JSON line for each request; default: none
history:                            # of requests and events, in stateDir
  retentionDays: 30                 # 0 turns it off
  maxBytes: 4294967296
# corsOrigins: [https://chat.example.com]   # web pages that may call the gateway; "*": all; default: none
keepAliveSeconds: 15                # send a keep-alive after this much silence, so that proxies keep the stream open
streamIds: on-request               # SSE event ids and comments only for clients that ask; if absent: always
# defaultModel: llama-3.1-8b        # for requests that name no model; default: the only one
# acceptAnyModel: true              # serve unknown model names with the default model, as SGLang does
stateDir: /var/lib/infctl/gateway   # the history, and the routing snapshot (mode 0600: it holds the engines' keys)
logLevel: info                      # debug, info, warning or error; reloaded on SIGHUP
snapshotMaxAgeSeconds: 900          # oldest snapshot to use if etcd is down at start-up; 0: use none

# traces:                           # OpenTelemetry, docs/operate/monitoring.md; needs pip install '.[otel]' in the checkout
#   endpoint: http://collector:4318 # OTLP over HTTP; or OTEL_EXPORTER_OTLP_ENDPOINT
#   ratio: 0.01                     # sampling rate without a traceparent; requests hit by a fault are always traced

journal:                            # lets another gateway continue resumable requests (docs/clients/resume.md)
  mode: interval                    # off, interval, or sync: each token is stored before it is sent
  intervalSeconds: 0.25
  quotaBytes: 2147483648            # etcd's --quota-backend-bytes
  compact: auto                     # compact etcd only if it holds no other program's keys; or always, or never

storage:                            # the budget for all that requests store
  maxBytes: null                    # at most, and by default, 60 % of the store's capacity
  maxBytesPerKey: null              # default: a quarter of that, or all of it without authentication

responses:                          # stored responses of /v1/responses (docs/clients/responses.md)
  retentionSeconds: 3600            # 0 stores none
  maxBytes: 134217728               # in this gateway's memory; the key with the most loses its oldest

images:                             # limits for one chat request (docs/clients/images.md)
  maxCount: 100
  maxBytes: 67108864                # of all files
  # maxFileBytes: 8388608           # of one URL or local file
  maxPixels: 110000000              # of one image
  maxTotalPixels: 400000000
  fetchSeconds: 10                  # for URLs of the hosts in mediaUrlHosts

admission:                          # overload handling: docs/concepts/admission.md
  maxStreams: 16384                 # each needs two open files
  maxWaitingMib: 0                  # memory for prompts that wait for a slot; 0: an eighth of what is available
  queueSeconds: 5                   # longest wait for admission; then the request is rejected with Retry-After
  interactiveShare: 0.05            # capacity of each group reserved for `x-infctl-priority: interactive`
  recoveryShare: 0.05               # capacity of each group reserved for migrating streams

connections:                        # client connections; all of these are the defaults
  headSeconds: 10                   # timeout for the first request's headers
  bodySeconds: 60                   # timeout for each request's body
  idleSeconds: 75                   # idle timeout; keep it longer than your proxy's
  slowClientSeconds: 30             # disconnect a client that reads nothing for this long
  most: 16384
  maxHeaderBytes: 32768             # of one request header
  mostPerAddress: 0                 # 0: no separate limit

limits:
  stallSeconds: 2                   # a worker is stalled after this long without a token or a heartbeat
  requestDeadlineSeconds: 0         # a cap on the duration of every request; 0: none
  noProgressSeconds: 600            # a request without a deadline fails after this long without a new token
  detachGraceSeconds: 15            # at most resumeWindowSeconds
  resumeWindowSeconds: 120
  migrations: 3                     # how often one request may migrate after a fault
