"""Writes streams to client sockets."""
