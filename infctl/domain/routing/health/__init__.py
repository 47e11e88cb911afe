"""Decides from a gateway's own traffic whether a worker, or the gateway's network, is unwell."""
