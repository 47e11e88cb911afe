"""Free ports on loopback."""

from infctl.adapters.free_port import free_ports

__all__ = ["free_ports"]
