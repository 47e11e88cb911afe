"""Measures TTFT with sequential one-token requests while other streams are running.

It runs outside the process that reads those streams, so it does not queue behind their frames. Arrival times are kernel
timestamps, which exclude this process's wait for a core.
"""

import random
import socket
import struct
import time
from collections.abc import Callable
from itertools import count
from typing import NamedTuple

FRAME = b"data: {"
PAUSE = 0.01  # seconds between two requests, plus a fraction of the engine's step
GOLDEN = (5**0.5 - 1) / 2
SO_TIMESTAMPNS = 35  # asm-generic/socket.h
TIMESPEC = struct.Struct("ll")
TIMEOUT = 30.0


class Wait(NamedTuple):
    """Seconds from `connect` until the first frame `arrived` at the socket, and until it was `read`."""

    arrived: float
    read: float


def probe(port: int, request: Callable[[int], bytes], step: float, seconds: float) -> list[Wait]:
    """Send requests for `seconds`, and at least one. Blocks; raises OSError.

    Most of the TTFT is the wait for the engine's current `step`. Multiples of the golden ratio spread the requests
    evenly over a step; with random offsets, the median of 100 would be off by half a millisecond.
    """
    until = time.monotonic() + seconds
    phase = random.random()
    waits: list[Wait] = []
    with socket.socket() as held:  # keeps kernel timestamping on, which takes a moment to start
        held.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)
        for number in count():
            request_bytes = request(number)
            time.sleep(PAUSE + (phase + number * GOLDEN) % 1.0 * step)
            waits.append(_time_request(port, request_bytes))
            if time.monotonic() > until:
                break
    return waits


def _time_request(port: int, request: bytes) -> Wait:
    with socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)
        sock.settimeout(TIMEOUT)
        began = time.time()
        sock.connect(("127.0.0.1", port))
        sock.sendall(request)
        received = b""
        while FRAME not in received:
            piece, stamps, _, _ = sock.recvmsg(65536, socket.CMSG_SPACE(TIMESPEC.size))
            if not piece:
                raise ConnectionError(f"port {port} sent no token: {received[-500:]!r}")
            received += piece
        arrived = read = time.time()
        if FRAME + b'"error"' in received:
            raise ConnectionError(f"port {port} sent an error: {received[-500:]!r}")
        if stamps:
            seconds, nanoseconds = TIMESPEC.unpack(stamps[0][2])
            arrived = seconds + nanoseconds / 1e9
        while sock.recv(65536):
            pass
    return Wait(arrived - began, read - began)
