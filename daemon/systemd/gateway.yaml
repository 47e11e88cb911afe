# infctl-gateway: settings of one gateway process.
# Omitted keys keep their defaults; `infctl-gateway check-config` prints each value and its source.
# `systemctl reload infctl-gateway` applies changes to a running gateway and logs those that need a restart.
apiVersion: infctl/v1
kind: GatewayConfig

cluster: @cluster@
# name: gw-01                       # default: host name and port
endpoints: @endpoints@
# etcdTls:                          # mutual TLS: the certificate's CN is the etcd user; the files must be readable by infctl-gateway
#   ca: /etc/infctl/etcd-ca.pem
#   cert: /etc/infctl/gateway.pem
#   key: /etc/infctl/gateway.key
# logLevel: info

listen: "127.0.0.1:8080"            # clients; any other address needs keysFile or tls.clientCa, see docs/operate/security.md
# keysFile: /etc/infctl/keys.yaml   # infctl auth key new NAME --keys-file …; must be readable by infctl-gateway
# tls:
#   cert: /etc/infctl/gateway-tls.pem
#   key: /etc/infctl/gateway-tls.key
mediaUrlHosts: []                   # hosts whose URLs clients may send as media, see docs/operate/security.md
streamIds: on-request               # SSE ids only for clients that ask for them; some clients fail on them
admin: "127.0.0.1:8081"             # operators, read only; any other address needs adminTokenFile
stateDir: /var/lib/infctl/gateway   # history and routing snapshot; if changed, rerun infctl-noded install --gateway
