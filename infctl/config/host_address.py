"""Validates and formats the address at which other hosts reach this host's engines.

It must be a literal IP address: names can resolve differently on each host, and a wildcard cannot be connected to.
"""

import ipaddress
from urllib.parse import urlsplit

LOOPBACK = "127.0.0.1"


def host_address(text: str) -> str:
    """Return the address in canonical form. Raises ValueError."""
    try:
        ip = ipaddress.ip_address(text.removeprefix("[").removesuffix("]"))
    except ValueError:
        raise ValueError(f"expected an IP address of this host, not {text!r}") from None
    if ip.is_unspecified or ip.is_multicast:
        raise ValueError(f"other hosts cannot reach this host at {text}")
    return str(ip)


def is_loopback(address: str) -> bool:
    """Check whether the text is a loopback IP address."""
    try:
        return ipaddress.ip_address(address).is_loopback
    except ValueError:
        return False


def only_this_host(listen: str) -> bool:
    """Check whether a listener on this address or name is reachable only locally."""
    return listen == "localhost" or is_loopback(listen)


def within_reach(url: str, server_loopback: str, client_loopback: str) -> bool:
    """Check whether a client can reach `url`, given the ids of both loopback interfaces ("": unknown)."""
    try:
        host = urlsplit(url).hostname or ""
    except ValueError:
        return False
    return not is_loopback(host) or (bool(server_loopback) and server_loopback == client_loopback)


def in_url(address: str) -> str:
    """Format an address as the host of a URL."""
    return f"[{address}]" if ":" in address else address


def dialable(url: str) -> str:
    """Replace a listener's wildcard address with loopback, which a client on the same host can connect to."""
    return url.replace("//0.0.0.0:", f"//{LOOPBACK}:", 1).replace("//[::]:", "//[::1]:", 1)
