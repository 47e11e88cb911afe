"""The definition of a drill: its faults, its traffic, its limits and its expectations."""

from dataclasses import dataclass, replace
from enum import StrEnum


class Act(StrEnum):
    """The kind of fault."""

    KILL = "kill"
    FREEZE = "freeze"
    LEAVE = "leave"  # clients close their connections
    BURST = "burst"  # more simultaneous requests than capacity
    RESTART = "restart"  # rolling restart, like `infctl restart` or `infctl rollout restart`
    FULL_DISK = "full-disk"
    CUT = "cut"  # silently drop all traffic
    XID_79 = "xid-79"  # tell the daemon that a GPU fell off the bus
    MIGRATE = "migrate"  # like `infctl migrate`


class Part(StrEnum):
    """The target of a fault."""

    RANK = "rank"
    WORKER = "worker"  # every process of a group
    PREFILL = "prefill"  # every process of a prefill group, halfway through a KV transfer
    DECODE = "decode"  # every process of a decode group
    KV_TRANSFER = "kv-transfer"  # the transfers of one prefill group, halfway through each
    GPU = "gpu"  # of one rank of a group
    GATEWAY = "gateway"
    DAEMON = "daemon"
    KV_INDEX = "kv-index"  # the block hashes that a daemon serves to gateways
    KV_STORE = "kv-store"  # the folder in which a pool's groups share KV
    HOST = "host"  # a node and everything on it
    ETCD = "etcd"
    REQUEST_STORE = "request-store"  # the gateways' Valkey
    WORKER_ETCD = "worker-etcd"  # a node's link to etcd
    GATEWAY_ETCD = "gateway-etcd"
    TO_WORKER = "gateway-to-worker"  # requests from gateways to a group
    FROM_WORKER = "worker-to-gateway"  # and its responses
    CLIENTS = "clients"
    CONVERSATIONS = "conversations"  # of agents, which send their whole context at each step
    GROUPS = "groups"
    REPLICAS = "replicas"  # the groups that the controller makes from a pool's template
    CONTROLLER = "controller"
    OWN_STREAM = "own-stream"  # one chat of the parity drill


class Which(StrEnum):
    """Selects the target with the most or the fewest running streams, or a pool's only group."""

    BUSY = "busy"
    IDLE = "idle"
    ONLY = "only"


# these need network links that only a drill's own cluster has
WIRED = frozenset({Part.HOST, Part.WORKER_ETCD, Part.GATEWAY_ETCD, Part.TO_WORKER, Part.FROM_WORKER})
PAIRED = frozenset({Part.PREFILL, Part.DECODE, Part.KV_TRANSFER})  # these need its prefill/decode pairs
LIVE_ROLLOUT_S = 4 * 3600.0  # every group of a real pool loads its model, one after the other
REAL_LOAD_S = 3600.0  # as long as `infctl serve` lets a model load
REAL_STREAM_S = 4.0  # a stream must outlast the choice of a target and the daemon's signal
REAL_STREAMS = 8  # so that the busiest of a few groups has two
UNMEASURED_TOKENS = 256  # a few seconds on a GPU, and less than the minute that a drill waits on a CPU
MAX_REAL_TOKENS = 1024
STORED_PROMPT_WORDS = 320  # a KV store loads no prefix below 256 tokens
STORED_PROMPT_CONTEXT = 4096  # holds that prompt and its answer, even at one token for each byte


@dataclass(frozen=True, slots=True)
class Fault:
    """Injected `after` seconds of traffic and reverted after `lasts` seconds, which restarts what was killed.

    `count` is the number of clients that disconnect, or of requests in a burst. For a burst of conversations, it is
    the percentage of the caches that all of them need.
    """

    act: Act
    part: Part
    which: Which = Which.BUSY
    after: float = 0.0
    lasts: float = 0.0
    count: int = 1

    def __str__(self) -> str:
        return f"{self.act} {self.part}"


@dataclass(frozen=True, slots=True)
class Traffic:
    """`per_second` new streams of `tokens` tokens each, up to `most` at once; with `one_group`, all to one group."""

    per_second: float = 2.0
    tokens: int = 60
    most: int = 16
    one_group: bool = False
    prompt_words: int = 0  # added to each prompt, so that its prefix counts in routing
    conversation_percent: int = 0  # of the caches; if set, the only traffic is conversations that fill so much


@dataclass(frozen=True, slots=True)
class Limits:
    """The blast radius: how many groups may be down at once, and the drill's timeout.

    `stops_at_budget`: on a live cluster, the drill stops when an error budget is exhausted.
    """

    groups: int = 1
    seconds: float = 120.0
    stops_at_budget: bool = True


@dataclass(frozen=True, slots=True)
class Expectations:
    """What the verdict asserts in addition to the fixed checks. Times are seconds.

    `pause`: the longest gap in a stream. `first_token`: the longest TTFT. `ready`: until all groups are ready again.
    `errors`: allowed error types. `moved`: the most streams that may migrate (None: any). `timed`: enforce the times.
    `exact`: output must match an uninterrupted run. `alone`: the cluster has no other clients.
    `kv_released`: afterwards the engines hold no KV for any request. `cached_each` and `cached_mean`: the share of its
    prompt that each later step of a conversation finds cached, and that they find on average.
    """

    pause: float = 10.0
    first_token: float = 10.0
    ready: float = 60.0
    errors: frozenset[str] = frozenset()
    moved: int | None = None
    timed: bool = True
    exact: bool = True
    alone: bool = True
    kv_released: bool = False
    cached_each: float = 0.0
    cached_mean: float = 0.0


@dataclass(frozen=True, slots=True)
class Drill:
    """`draw` faults are chosen by the seed; 0: all of them, in order."""

    name: str
    title: str
    about: str
    faults: tuple[Fault, ...]
    draw: int = 0
    traffic: Traffic = Traffic()
    limits: Limits = Limits()
    promise: Expectations = Expectations()

    @property
    def parity(self) -> bool:
        """Whether the drill compares the gateway with the engine, and touches only its own requests."""
        return all(fault.part is Part.OWN_STREAM for fault in self.faults)

    @property
    def single(self) -> bool:
        """Whether the drill needs a pool of one group, whose requests wait for its next launch."""
        return any(fault.which is Which.ONLY for fault in self.faults)

    @property
    def wired(self) -> bool:
        """Whether the drill cuts network links."""
        return any(fault.act is Act.CUT and fault.part in WIRED for fault in self.faults)

    @property
    def paired(self) -> bool:
        """Whether the drill needs prefill/decode pairs."""
        return any(fault.part in PAIRED for fault in self.faults)

    @property
    def kv_store(self) -> bool:
        """Whether the drill needs a pool with a shared KV store."""
        return any(fault.part is Part.KV_STORE for fault in self.faults)

    @property
    def request_store(self) -> bool:
        """Whether the drill needs gateways with Valkey."""
        return any(fault.part is Part.REQUEST_STORE for fault in self.faults)

    @property
    def replicated(self) -> bool:
        """Whether the drill needs a pool with a template. Its groups may be replaced by others of another name."""
        return any(
            fault.part in (Part.REPLICAS, Part.CONTROLLER) or (fault.act, fault.part) == (Act.KILL, Part.HOST)
            for fault in self.faults
        )


def untimed(drill: Drill) -> Drill:
    """Adapt a drill to a shared machine: check results, not timing."""
    limits = replace(drill.limits, seconds=3 * drill.limits.seconds)
    return replace(drill, limits=limits, promise=replace(drill.promise, timed=False))


def for_slow_engine(drill: Drill) -> Drill:
    """Adapt a drill to a real engine on CPU, which starts slowly, serves few requests and is not batch-invariant."""
    traffic = replace(drill.traffic, per_second=min(1.0, drill.traffic.per_second), most=min(4, drill.traffic.most))
    if drill.paired:  # its groups have one rank each, and may finish a stream before the next one starts
        traffic = replace(traffic, per_second=8.0, tokens=200)
    limits = replace(drill.limits, seconds=900.0)
    return replace(drill, traffic=traffic, limits=limits, promise=replace(drill.promise, timed=False, exact=False))


def for_live(drill: Drill, *, exact: bool) -> Drill:
    """Adapt a drill to a cluster that has other clients."""
    limits = replace(drill.limits, seconds=LIVE_ROLLOUT_S) if drill.replicated else drill.limits
    return replace(drill, limits=limits, promise=replace(drill.promise, exact=exact, alone=False))


def for_real_model(drill: Drill, *, stream_rate: float | None, context_length: int, has_kv_store: bool) -> Drill:
    """Adapt a kill to a model of any size and speed. `stream_rate` is the tokens a second of one stream, if known.

    Times are reported, but not judged. An exhausted error budget does not stop the drill: that would not take the kill
    back, and the kill of an only replica exhausts one by itself.
    """
    wanted_tokens = UNMEASURED_TOKENS if stream_rate is None else round(stream_rate * REAL_STREAM_S)
    tokens = min(max(wanted_tokens, drill.traffic.tokens), MAX_REAL_TOKENS, context_length // 4)
    fills_store = has_kv_store and context_length >= STORED_PROMPT_CONTEXT
    traffic = Traffic(
        per_second=REAL_STREAMS,
        tokens=tokens,
        most=REAL_STREAMS,
        prompt_words=STORED_PROMPT_WORDS if fills_store else 0,
    )
    limits = replace(drill.limits, seconds=REAL_LOAD_S, stops_at_budget=False)
    return replace(drill, traffic=traffic, limits=limits, promise=replace(drill.promise, timed=False))
