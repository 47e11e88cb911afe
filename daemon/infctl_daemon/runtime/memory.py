"""Reduces a daemon's memory use and start-up time."""

import ctypes
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager

_M_ARENA_MAX = -8  # malloc.h of glibc


def limit_malloc_arenas() -> None:
    """Limit glibc to one malloc arena; each gRPC and /proc thread would otherwise keep its own. No-op elsewhere."""
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:
        mallopt(_M_ARENA_MAX, 1)


@contextmanager
def hide_module(module: str) -> Iterator[None]:
    """Hide `module`, a large and unused optional dependency, from imports inside the block."""
    if module in sys.modules:  # already loaded
        yield
        return
    sys.modules[module] = None  # type: ignore[assignment]  # as the import system has it for "not there"
    try:
        yield
    finally:
        del sys.modules[module]


@contextmanager
def skip_ca_bundle() -> Iterator[None]:
    """Keep TLS contexts created inside the block from loading the CA bundle (about 150 certificates).

    They still look up CAs on demand where the system has a hashed directory, as Debian does.
    """
    previous = os.environ.get("SSL_CERT_FILE")
    os.environ["SSL_CERT_FILE"] = os.devnull
    try:
        yield
    finally:
        del os.environ["SSL_CERT_FILE"]
        if previous is not None:
            os.environ["SSL_CERT_FILE"] = previous
