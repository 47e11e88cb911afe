"""The cluster's state in etcd: keys, records and leases."""
