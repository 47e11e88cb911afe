"""What happened to the cluster and to each request, in seconds of the run. No I/O."""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

from tests.soak.schedule import ETCD_OUTAGES, VALKEY_OUTAGES, Kind

AFTERMATH_SECONDS = 5.0  # for processes to notice a kill, or to reconnect to a store


@dataclass
class Span:
    start: float
    end: float = math.inf

    def overlaps(self, other: Span) -> bool:
        return self.start <= other.end and other.start <= self.end

    def extend(self, seconds: float = AFTERMATH_SECONDS) -> Span:
        return Span(self.start, self.end + seconds)

    def measure_uncovered(self, covers: Iterable[Span]) -> float:
        """Return the seconds of this span that lie in none of `covers`."""
        seconds = 0.0
        position = self.start
        for cover in sorted(filter(self.overlaps, covers), key=lambda cover: cover.start):
            seconds += max(0.0, cover.start - position)
            position = max(position, cover.end)
        return seconds + max(0.0, self.end - position)


@dataclass(kw_only=True)
class Injection(Span):
    """A fault until it is reverted. `launches` are those that it killed, froze or crashed."""

    kind: Kind
    target: str
    launches: set[str] = field(default_factory=set)

    def __str__(self) -> str:
        return f"{self.kind} {self.target} {self.start:.1f}-{self.end:.1f}"

    def has_hit(self, pool: str) -> bool:
        return self.target == pool or any(launch.startswith(pool) for launch in self.launches)


class Action(StrEnum):
    GENERATE = "generate"
    IDEMPOTENT = "idempotent"
    POISON = "poison"
    CANCEL = "delete"
    READ_RESPONSE = "read-response"  # also a turn that continues one
    TOOL_LEDGER = "tool-ledger"


@dataclass(kw_only=True)
class Exchange(Span):
    """A request as its client saw it, over all its connections. `error` is a code, or "".

    `earlier` is the request whose stream, stored response or idempotency key it names. `journal` is the mode of a
    resumable stream. `pauses` are the times without an event, and `absences` those between two connections.
    `lost_launches` are those that it had to leave, according to its gateways' logs. By the same logs, it
    `was_suspected` of a crash.
    """

    name: str = ""
    action: Action = Action.GENERATE
    pool: str = ""
    journal: str = ""
    can_continue: bool = True
    earlier: Exchange | None = None
    gateways: list[str] = field(default_factory=list)
    request_id: str = ""
    contract: str = ""
    bodies: list[Any] = field(default_factory=list)
    first_event_at: float = math.inf
    last_event_at: float = 0.0
    first_token_at: float = math.inf
    generation_seconds: float = 0.0  # allowed for an answer that is not streamed
    is_complete: bool = False
    has_cancelled: bool = False
    pauses: list[Span] = field(default_factory=list)
    absences: list[Span] = field(default_factory=list)
    refusals: list[str] = field(default_factory=list)
    lost_launches: list[str] = field(default_factory=list)
    was_suspected: bool = False
    error: str = ""
    message: str = ""
    retry_after: float = 0.0

    @property
    def has_tokens(self) -> bool:
        return self.first_token_at < math.inf


@dataclass
class Timeline:
    """By pool, `outages` are the times without a serving group, and `shortages` those with at most one."""

    has_valkey: bool = False
    injections: list[Injection] = field(default_factory=list)
    outages: dict[str, list[Span]] = field(default_factory=lambda: defaultdict(list))
    shortages: dict[str, list[Span]] = field(default_factory=lambda: defaultdict(list))

    @property
    def store_outages(self) -> tuple[Kind, ...]:
        """The faults of the request store."""
        return VALKEY_OUTAGES if self.has_valkey else ETCD_OUTAGES

    def find(
        self,
        kinds: Collection[Kind],
        span: Span,
        targets: Collection[str] | None = None,
        aftermath: float = AFTERMATH_SECONDS,
    ) -> list[Injection]:
        """Return the faults of these kinds and targets that overlap `span`, or ended just before it."""
        return [
            fault
            for fault in self.injections
            if fault.kind in kinds and fault.extend(aftermath).overlaps(span)
            if targets is None or fault.target in targets
        ]

    def count_lost_workers(self, exchange: Exchange) -> int:
        """Count how often a fault took the launch on which the request ran."""
        launches = {launch for fault in self.find(tuple(Kind), exchange) for launch in fault.launches}
        return sum(launch in launches for launch in exchange.lost_launches)
