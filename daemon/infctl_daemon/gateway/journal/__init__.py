"""Writes stream state to etcd, off the token path."""
