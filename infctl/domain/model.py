"""Shared value types: roles, endpoints, recovery contracts and cluster timers. Durations are seconds."""

from dataclasses import dataclass
from enum import StrEnum

Variant = tuple[str, str]  # revision and tokenizer digest: one request uses one of them from rendering to decoding


class Role(StrEnum):
    """A group's role; `unified` does both prefill and decode."""

    UNIFIED = "unified"
    PREFILL = "prefill"
    DECODE = "decode"


class EndpointState(StrEnum):
    """Whether an endpoint gets new requests.

    A suspect one is stalled but may only be busy, so it is its pool's last resort (R6). An unfit one gets none.
    """

    READY = "ready"
    SUSPECT = "suspect"
    UNFIT = "unfit"
    DRAINING = "draining"


class Contract(StrEnum):
    """The recovery guarantee that a request gets at admission (docs/concepts/recovery.md)."""

    EXACT = "exact"
    CONTINUABLE = "continuable"
    RESTART_ONLY = "restart-only"
    NONE = "none"


CONTINUED = frozenset({Contract.EXACT, Contract.CONTINUABLE})  # the contracts under which output can be replayed

# The capabilities of the engine plugin's routes. All others restore a request's state in a replay.
FRAMES = "frames"  # incremental frames
CHAT = "chat"  # SGLang's own chat layer; only together with FRAMES
ROUTE_CAPABILITIES = frozenset({FRAMES, CHAT})
PACKED_IDS = "packed_ids"  # a prompt may travel as bytes; no request needs that
KV_MEMORY_PATH = "/dev/shm"  # where a KV store in memory has its folder; systemd lets every service write there


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A launch's registration, as gateways route to it."""

    group: str
    pool: str
    generation: int
    launch: str
    url: str
    model: str
    revision: str
    tokenizer_digest: str
    context_length: int
    vocab_size: int
    max_running: int
    max_queued: int
    state: EndpointState = EndpointState.READY
    deterministic: bool = False
    node: str = ""
    adapters: frozenset[str] = frozenset()
    engine_version: str = ""
    gateways: int = 1  # that send to it
    role: Role = Role.UNIFIED
    capabilities: frozenset[str] = frozenset()  # the request state that it can restore in a replay
    template_hash: str = ""  # "" for a hand-written group
    standby: bool = False  # a warm spare: it gets only requests that no other ready group can take
    # of a decode worker: the prefill launches with which it has passed the canary (None: all), or answered wrongly
    passed: frozenset[str] | None = None
    wrong: frozenset[str] = frozenset()
    routes: frozenset[str] = frozenset()  # that can be relayed to it

    @property
    def variant(self) -> Variant:
        return self.revision, self.tokenizer_digest

    task: str = ""  # of an embedding or rerank engine

    @property
    def capacity(self) -> int:
        """Requests this endpoint may hold, running and queued."""
        return self.max_running + self.max_queued

    @property
    def queue(self) -> int:
        """How many requests without a first token one gateway may have here: its share of the engine's queue.

        SGLang counts all simultaneous arrivals against that queue, however many running slots are free.
        Prefill and decode workers never reject for a full queue (SGLang 0.5.23).
        """
        has_limit = self.role is Role.UNIFIED and not self.task
        return max(1, self.max_queued // self.gateways) if has_limit else self.capacity


@dataclass(frozen=True, slots=True)
class Limits:
    """A cluster's timers; `problems` checks the constraints between them (R4)."""

    loads_poll: float = 1.0
    stall: float = 2.0
    probe: float = 0.5
    lease_ttl: float = 10.0
    hand_over: float = 120.0
    sigterm: float = 870.0
    drain_deadline: float = 900.0
    detach_grace: float = 15.0
    resume_window: float = 120.0
    request_deadline: float = 0.0  # 0: no cap
    no_progress: float = 600.0
    relaunch_delay: float = 2.0
    migrations: int = 3

    def problems(self) -> list[tuple[str, str]]:
        """Return each violated constraint as (field, message)."""
        problems: list[tuple[str, str]] = []
        for name in self.__slots__:
            if not getattr(self, name) >= 0:
                problems.append((name, f"{name} must be a non-negative number"))
        if not 0 < self.no_progress < float("inf"):
            problems.append(("no_progress", "no_progress must be a finite number above 0"))
        for low, high in (
            ("probe", "stall"),
            ("loads_poll", "stall"),
            ("stall", "lease_ttl"),
            ("hand_over", "sigterm"),
            ("sigterm", "drain_deadline"),
        ):
            if not getattr(self, low) < getattr(self, high):
                problems.append(
                    (
                        low,
                        f"{low} ({getattr(self, low):g} s) must be shorter than {high} ({getattr(self, high):g} s)",
                    )
                )
        if not self.detach_grace <= self.resume_window:
            problems.append(
                (
                    "detach_grace",
                    f"detach_grace ({self.detach_grace:g} s) must not exceed resume_window ({self.resume_window:g} s)",
                )
            )
        return problems
