# infctl-gateway: one frontend process.
# What is left out keeps its default; `infctl-gateway check-config` shows every value and where it comes from.
# `systemctl reload infctl-gateway` takes over what can change in a running gateway and says what needs a restart.
apiVersion: infctl/v1
kind: GatewayConfig

cluster: @cluster@
# name: gw-01                       # default: host name and port
endpoints: @endpoints@
# etcdTls:                          # mutual TLS: our CN is the user; the files must be readable by infctl-gateway
#   ca: /etc/infctl/etcd-ca.pem
#   cert: /etc/infctl/gateway.pem
#   key: /etc/infctl/gateway.key
# logLevel: info

listen: "127.0.0.1:8080"            # clients; any other address needs keysFile or tls.clientCa, see docs/security.md
# keysFile: /etc/infctl/keys.yaml   # infctl auth key new NAME --keys-file …; must be readable by infctl-gateway
# tls:
#   cert: /etc/infctl/gateway-tls.pem
#   key: /etc/infctl/gateway-tls.key
mediaUrlHosts: []                   # hosts whose URLs clients may send as media, see docs/security.md
admin: "127.0.0.1:8081"             # operators, read only; any other address needs adminTokenFile
stateDir: /var/lib/infctl/gateway   # the routing snapshot. After a change: infctl-noded install --gateway
