"""Refuses new requests while this process cannot keep up with the ones that it has.

A probe waits in line with the engines' frames, so its delay is that of a token. CPU use would not do: frames are read
in larger batches under load, so a process at 100 % may be well on time, and one under a CPU quota never gets there.
Lateness is counted in the process's own CPU time, because refusing requests cannot cure a paused or busy host.
"""

import asyncio
import socket
import time
from dataclasses import dataclass

import structlog

from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway import metrics
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.upstream.last_seen import LastSeen
from infctl_daemon.gateway.upstream.poller import FastPath, Poller

PROBE_SECONDS = 0.25  # several probes fit into the overload that is tolerated
LATE_SECONDS = 0.2  # about four tokens, which a reader notices
IDLE_CPU_SECONDS = 0.05  # with less work than this between two probes, the delay is the host's
TOLERATED_CPU_SECONDS = 10.0  # enough for a burst of a thousand chats
MARGIN_CPU_SECONDS = 1.0  # so that a lasting overload is not tolerated again after each probe that is on time
STUCK_SECONDS = 10.0  # half the time after which the supervisor or systemd kills a silent process
STUCK_CPU_SECONDS = 1.0  # with less, the process was paused and not busy
LOG_SECONDS = 60.0  # an overloaded process must not log each refusal
log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class Lag:
    """`behind` is the CPU time used while late less the time spent on time; `delay` is the latest probe's."""

    behind: float = 0.0
    delay: float = 0.0
    is_overloaded: bool = False

    def add_probe(self, delay: float, cpu_seconds: float) -> Lag:
        """`cpu_seconds` is what the process has used since the probe before."""
        if delay < LATE_SECONDS or cpu_seconds < IDLE_CPU_SECONDS:
            return Lag(max(0.0, self.behind - PROBE_SECONDS - delay), delay)
        limit = TOLERATED_CPU_SECONDS + MARGIN_CPU_SECONDS
        is_stuck = delay >= STUCK_SECONDS and cpu_seconds >= STUCK_CPU_SECONDS
        behind = limit if is_stuck else min(self.behind + cpu_seconds, limit)
        return Lag(behind, delay, is_overloaded=behind >= TOLERATED_CPU_SECONDS)


class LoadShedder:
    def __init__(self, context: GatewayContext, poller: Poller, last_seen: LastSeen) -> None:
        self._context = context
        self._poller = poller
        self._last_seen = last_seen
        self._lag = Lag()
        self._cpu_at_probe = 0.0
        self._next_log_at = 0.0

    def check(self) -> None:
        """Call before a new request's body is read. Raises ClientError (503)."""
        lag = self._lag
        if self._last_seen.delay >= LATE_SECONDS:  # one turn of the loop may hold seconds of requests
            lag = self._count_current_probe()
        if not lag.is_overloaded:
            return
        context = self._context
        context.counters["refused"] += 1
        context.note_trouble("it is out of CPU; raise `workers` if the host has idle cores, or add a gateway")
        context.metrics.count(metrics.SHED_FOR_CPU)
        if context.now() >= self._next_log_at:
            self._next_log_at = context.now() + LOG_SECONDS
            hint = "new requests are refused; raise `workers` if the host has idle cores, or add a gateway"
            log.warning("gateway.overloaded", delay_s=round(lag.delay, 2), hint=hint)
        raise ClientError(ErrorType.OVERLOADED, "the gateway is out of CPU; retry later", code="gateway_overloaded")

    def _count_current_probe(self) -> Lag:
        return self._lag.add_probe(self._last_seen.delay, time.process_time() - self._cpu_at_probe)

    async def run(self) -> None:
        sender, receiver = socket.socketpair()
        transport, probe = await asyncio.get_running_loop().connect_accepted_socket(_Probe, receiver)
        number = self._poller.register(transport, probe)
        try:
            while True:
                self._last_seen.probe_due_at = self._context.now() + PROBE_SECONDS
                self._cpu_at_probe = time.process_time()
                await asyncio.sleep(PROBE_SECONDS)
                probe.arrived.clear()
                sender.send(b"p")
                await probe.arrived.wait()
                self._lag = self._count_current_probe()
                self._context.metrics.add(metrics.LAG, self._lag.delay)
        finally:
            self._poller.unregister(number)
            transport.close()
            sender.close()


class _Probe(asyncio.Protocol):
    """Stands in the poller for a connection to an engine."""

    def __init__(self) -> None:
        self.arrived = asyncio.Event()

    def parse(self, data: bytes) -> None:
        self.arrived.set()

    def drained(self, fast_paths: dict[int, FastPath]) -> None:
        pass

    def abort(self) -> None:
        pass
