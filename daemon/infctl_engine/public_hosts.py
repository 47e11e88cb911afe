"""Keeps SGLang 0.5 from fetching media from private addresses. Later versions do that themselves, by the same rule.

The check is made at each connection, so it holds for redirects, and for a name that resolves differently each time.
Hosts in `--allowed-media-domains` may have any address.
"""

from __future__ import annotations

import ipaddress
import socket
import sys
from functools import cache
from typing import Any

from infctl_engine.replay import Hooks, Original


def is_public(host: str) -> bool:
    address = ipaddress.ip_address(host)
    if isinstance(address, ipaddress.IPv6Address):
        if address.is_site_local:
            return False
        address = address.ipv4_mapped or address.sixtofour or address
    return address.is_global and not address.is_multicast and not address.is_reserved


def _connect(host: str, port: int, timeout: float) -> socket.socket:
    """Raises OSError, or ValueError, which SGLang takes for the client's fault."""
    addresses = [str(info[4][0]) for info in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)]
    if not all(map(is_public, addresses)):
        raise ValueError("the host of a media URL has a private address")
    for address in addresses[:-1]:
        try:
            return socket.create_connection((address, port), timeout)
        except OSError:
            continue
    return socket.create_connection((addresses[-1], port), timeout)


@cache
def _adapter_class() -> type[Any]:
    """Built late, because gateways import this module and have no `requests`."""
    from requests.adapters import HTTPAdapter

    def restrict(pool: Any) -> type[Any]:
        connect = {"_new_conn": lambda self: _connect(self.host, self.port, self.timeout)}
        return type(pool.__name__, (pool,), {"ConnectionCls": type("PublicConnection", (pool.ConnectionCls,), connect)})

    class PublicAdapter(HTTPAdapter):
        def init_poolmanager(self, *args: Any, **kwargs: Any) -> None:
            super().init_poolmanager(*args, **kwargs)
            pools = self.poolmanager.pool_classes_by_scheme
            self.poolmanager.pool_classes_by_scheme = {scheme: restrict(pool) for scheme, pool in pools.items()}

        def proxy_manager_for(self, *args: Any, **kwargs: Any) -> Any:
            raise ValueError("a media URL's address cannot be checked through a proxy; set --allowed-media-domains")

    return PublicAdapter


def restrict_session(original: Original) -> Any:
    session = original()
    has_allowed_domains = vars(sys.modules[original.__module__]).get("_allowed_media_domains")
    for prefix in () if has_allowed_domains else ("http://", "https://"):
        if not isinstance(session.adapters[prefix], _adapter_class()):
            session.mount(prefix, _adapter_class()())
    return session


HOOKS_0_5: Hooks = {"utils.common.get_mm_http_session": restrict_session}
