"""Keeps the ranks' own listeners from strangers: torch's rendezvous store and SGLang's launch gate ask for no key."""

from __future__ import annotations

import hmac
import os
import socket
from typing import Any
from urllib.parse import urlsplit

from infctl_engine.replay import Hooks, Original

LOOPBACK = "127.0.0.1"


def rendezvous_on_loopback(original: Original, *args: Any, **kwargs: Any) -> Any:
    """Let ranks that talk on loopback also meet there. torch's store listens on all addresses, whichever it is told.

    Rank 0 starts the store on a socket of its own. torch then uses that one, because both are `multi_tenant`.
    """
    address = urlsplit(kwargs["distributed_init_method"])
    if os.environ.get("GLOO_SOCKET_IFNAME") != "lo" or address.scheme != "tcp" or not address.port:
        return original(*args, **kwargs)
    _store = _start_store(address.port) if kwargs["rank"] == 0 else None  # must live until torch has its own handle
    return original(*args, **kwargs | {"distributed_init_method": f"tcp://{LOOPBACK}:{address.port}"})


def _start_store(port: int) -> Any:
    from torch.distributed import TCPStore

    descriptor = socket.create_server((LOOPBACK, port)).detach()
    return TCPStore(LOOPBACK, port, is_master=True, multi_tenant=True, master_listen_fd=descriptor)


def serve_gate(original: Original, *args: Any, **kwargs: Any) -> Any:
    """If SGLang passes the address in another way, the daemon sees where the gate listens."""
    if "host" in kwargs:
        kwargs["host"] = LOOPBACK
    return original(*args, **kwargs)


def lock_gate(original: Original, *args: Any, **kwargs: Any) -> Any:
    """Make the gate ask for the launch's key. If this hook fails, the daemon sees that the gate answers without one."""
    from fastapi import Response
    from sglang.srt.runtime_context import get_serving

    expected = f"Bearer {get_serving().api_key}".encode()

    async def check_key(request: Any, call_next: Any) -> Any:
        is_right = hmac.compare_digest(request.headers.get("authorization", "").encode(), expected)
        return await call_next(request) if is_right else Response(status_code=401)

    app = original(*args, **kwargs)
    app.middleware("http")(check_key)
    return app


HOOKS: Hooks = {
    "distributed.parallel_state.init_distributed_environment": rendezvous_on_loopback,
    "distributed.gated_launch._GatedLaunchServer.serve": serve_gate,
    "distributed.gated_launch._build_app": lock_gate,
}
