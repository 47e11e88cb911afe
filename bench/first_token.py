"""Requests for one token, one after the other: how long a new client waits beside streams that run.

It is no part of the process that reads those streams, where it would wait behind their frames; and a token has arrived
when the kernel says so, not when this process next gets one of the machine's cores.
"""

from __future__ import annotations

import random
import socket
import struct
import time
from collections.abc import Callable
from itertools import count
from typing import NamedTuple

FRAME = b"data: {"
PAUSE = 0.01  # seconds between two requests, and a share of the engine's step
GOLDEN = (5**0.5 - 1) / 2
SO_TIMESTAMPNS = 35  # asm-generic/socket.h
TIMESPEC = struct.Struct("ll")
PATIENCE = 30.0


class Wait(NamedTuple):
    """Seconds from `connect` until the first frame `arrived` at its socket, and until it was `read`."""

    arrived: float
    read: float


def probe(port: int, request: Callable[[int], bytes], step: float, seconds: float) -> list[Wait]:
    """At least one. Blocks. Raises OSError.

    Most of a wait is for the end of the engine's `step`. Multiples of the golden ratio cover that evenly; of moments
    that are drawn, the median of a hundred is off by half a millisecond, which is all that a router adds.
    """
    until, phase = time.monotonic() + seconds, random.random()
    waits: list[Wait] = []
    with socket.socket() as held:  # the kernel stamps packets while any socket asks for it, and begins a moment later
        held.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)
        for number in count():
            asked = request(number)
            time.sleep(PAUSE + (phase + number * GOLDEN) % 1.0 * step)
            waits.append(_ask(port, asked))
            if time.monotonic() > until:
                break
    return waits


def _ask(port: int, request: bytes) -> Wait:
    with socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)
        sock.settimeout(PATIENCE)
        began = time.time()
        sock.connect(("127.0.0.1", port))
        sock.sendall(request)
        said = b""
        while FRAME not in said:
            piece, stamps, _, _ = sock.recvmsg(65536, socket.CMSG_SPACE(TIMESPEC.size))
            if not piece:
                raise ConnectionError(f"port {port} sent no token: {said[-500:]!r}")
            said += piece
        arrived = read = time.time()
        if FRAME + b'"error"' in said:
            raise ConnectionError(f"port {port} sent an error: {said[-500:]!r}")
        if stamps:
            whole, nanoseconds = TIMESPEC.unpack(stamps[0][2])
            arrived = whole + nanoseconds / 1e9
        while sock.recv(65536):
            pass
    return Wait(arrived - began, read - began)
