"""A minimal etcd v3 client: the `Store` port, plus a few administrative calls. ADR 1 explains why it exists."""

import os

# gRPC would log every failed handshake to stderr; our errors already report it
os.environ.setdefault("GRPC_VERBOSITY", "NONE")
# its fork handlers abort a child before exec if a call is in flight; our children do not use gRPC
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

from infctl.adapters.etcd.client import EtcdStore
from infctl.ports.tls import TlsFiles

__all__ = ["EtcdStore", "TlsFiles"]
