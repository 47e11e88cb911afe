"""Reads, watches and records the cluster state in etcd."""
