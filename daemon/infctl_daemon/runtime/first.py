"""Imports aiohttp and structlog without their unused extras. Every daemon must import this module first.

Each TLS connection of a daemon has its own context, so aiohttp's default context needs no CA bundle. The extras account
for a fifth of a gateway's start-up time.
"""

from infctl_daemon.runtime import log
from infctl_daemon.runtime.memory import skip_ca_bundle

with skip_ca_bundle():
    import aiohttp

__all__ = ["aiohttp", "log"]
