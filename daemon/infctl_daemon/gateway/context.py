"""What every part of a gateway shares: its identity, timers, clock and counters."""

import asyncio
import dataclasses
import os
import time
from collections import defaultdict
from collections.abc import Callable, Coroutine
from typing import Any

import structlog

from infctl.domain.errors import ConfigError
from infctl.domain.ids import stream_id
from infctl.domain.model import Limits
from infctl.domain.routing.queues.peer_load import Recovery
from infctl.store.keys import Keys
from infctl_daemon.gateway.recent_counts import RecentCounts
from infctl_daemon.proc.procfs import loopback_id
from infctl_daemon.runtime.metrics import MetricStore
from infctl_daemon.runtime.recorder import Recorder
from infctl_daemon.runtime.tasks import TaskSet

log = structlog.get_logger()
TROUBLE_SECONDS = 10.0  # spans several of our reports, so that `doctor` also sees trouble that comes and goes
CAP = "limits.requestDeadlineSeconds"
NO_PROGRESS = "limits.noProgressSeconds"
MAX_TIMEOUT_SECONDS = 365 * 86400.0  # keeps a deadline within what timers and dates can hold
MAX_ID_TRIES = 32  # with half of the shards down, all fail for one request in four billion


def replaced_name(name: str, incarnation: int) -> str:
    """Return the name under which a process finishes its streams, once a new process has taken `name`."""
    return f"{name[:54]}-old-{incarnation:04x}"


def reload_limits(current: Limits, wanted: Limits) -> Limits:
    """Return the wanted timers, except for the lengths of leases. Raises ConfigError if they conflict."""
    limits = dataclasses.replace(wanted, lease_ttl=current.lease_ttl, resume_window=current.resume_window)
    if problems := limits.problems():
        raise ConfigError("; ".join(sentence for _, sentence in problems))
    return limits


class GatewayContext:
    """`incarnation` distinguishes this process from earlier ones with the same name."""

    def __init__(self, name: str, keys: Keys, limits: Limits, recorder: Recorder, worker_of: str = "") -> None:
        self.name = name
        self.worker_of = worker_of  # the name of the gateway, if this process is one of several workers
        self.gateway = worker_of or name  # stays when a successor takes `name`
        self.keys = keys
        self.limits = limits
        self.recorder = recorder
        self.url = self.peer = self.admin = ""  # where clients, gateways and operators reach us, once we listen
        self.valkey_url = ""  # of the request store, unless that is etcd
        self.gateway_names: dict[str, str] = {}  # of those that run, by the names of their processes
        self.gateways_on_etcd: set[str] = set()  # the names of those whose request store is etcd
        self.sibling_peers: dict[str, str] = {}  # the peer addresses of this gateway's other workers, by name
        self.other_peers: dict[str, str] = {}  # those of all other gateway processes that we can reach
        self.lost_peers: dict[str, float] = {}  # the addresses of those whose records have gone, and since when
        self.is_shard_down: Callable[[str], bool] = lambda key: False  # of the request store, while others work
        self.loopback = loopback_id()
        self.incarnation = int.from_bytes(os.urandom(2), "big")
        self.counters: dict[str, int] = defaultdict(int)
        self.metrics = MetricStore()
        self.now = asyncio.get_running_loop().time
        self.call_soon = asyncio.get_running_loop().call_soon
        self.open_requests = 0  # HTTP requests that the client port is handling
        self.open_migrations = 0  # `migrate` intents that wait for their streams
        self.recoveries: list[Recovery] = []  # ours, for peers to measure their bystanders
        self.problems: RecentCounts[str] = RecentCounts()  # by "<launch> <kind>"
        self.pauses = 0  # how often this process has been paused
        self.stopping = False
        self.drained = False
        self.replaced_by = ""  # the name of the process that has taken our ports
        self._tasks = TaskSet()
        self._trouble = ""
        self._trouble_until = float("-inf")

    @property
    def trouble(self) -> str:
        """What has lately kept this gateway itself from serving, as "cause; hint", or ""."""
        return self._trouble if self.now() < self._trouble_until else ""

    def note_trouble(self, why: str) -> None:
        if not self.trouble:
            log.warning("gateway.own_trouble", why=why)
        self._trouble = why
        self._trouble_until = self.now() + TROUBLE_SECONDS

    def set_limits(self, limits: Limits) -> None:
        """Use new timers from now on. Raises ConfigError."""
        self.limits = reload_limits(self.limits, limits)

    def timeout(self, requested: float) -> tuple[float, str]:
        """Return a request's timeout and the setting behind it, given what its client asked for (0: nothing).

        Under NO_PROGRESS, the timeout starts again while tokens arrive.
        """
        cap = self.limits.request_deadline
        if requested and (not cap or requested <= cap):
            return min(requested, MAX_TIMEOUT_SECONDS), "x-infctl-deadline"
        if cap:
            return min(cap, MAX_TIMEOUT_SECONDS), CAP
        return min(self.limits.no_progress, MAX_TIMEOUT_SECONDS), NO_PROGRESS

    def make_request_id(self, ending: bytes = b"") -> str:
        """Return an id whose keys are on a working shard. `ending` replaces the last of its 11 random bytes."""
        for _ in range(MAX_ID_TRIES):
            request_id = stream_id(int(time.time() * 1000), os.urandom(11 - len(ending)) + ending)
            if not self.is_shard_down(self.keys.stream(request_id)):
                break
        return request_id

    def record_problem(self, launch: str, kind: str) -> None:
        """Remember for `infctl doctor` what went wrong with a launch."""
        self.problems.add(f"{launch} {kind}", self.now())

    def spawn(self, work: Coroutine[Any, Any, Any]) -> None:
        """Run `work` in the background."""
        self._tasks.start(work)
