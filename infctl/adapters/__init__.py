"""Implementations of the ports, the embedded etcd, and operating system helpers."""
