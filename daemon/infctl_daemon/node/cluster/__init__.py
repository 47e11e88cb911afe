"""The node daemon's reads and writes of etcd."""
