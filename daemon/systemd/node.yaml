# infctl-noded: settings of this host. Groups are defined in etcd (infctl apply -f group.yaml).
# Omitted keys keep their defaults; `infctl-noded check-config` prints each value and its source.
# `systemctl reload infctl-noded` applies changes to a running daemon and logs those that need a restart.
apiVersion: infctl/v1
kind: NodeConfig

cluster: @cluster@
# node: gpu-01                      # default: the host's name
endpoints: @endpoints@
# etcdTls:                          # mutual TLS: the certificate's CN is the etcd user
#   ca: /etc/infctl/etcd-ca.pem
#   cert: /etc/infctl/node.pem
#   key: /etc/infctl/node.key
# logLevel: info

# Engines run as this user, which must be able to read their Python and their models. Without it they run as root.
engineUser: infctl-engine

# The unit makes these directories writable. If you change them, rerun infctl-noded install.
stateDir: /var/lib/infctl/node      # persistent: generations, engine logs
runDir: /run/infctl/node            # key files
