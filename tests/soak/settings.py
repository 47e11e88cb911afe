"""What can differ between two soaks, and the names that all of them use."""

from dataclasses import asdict, dataclass
from enum import StrEnum

from infctl.client.local.plan import POOL, Engine

# Processes, nodes and gateways share these names. The first of each is never killed, so that a leak can add up.
NODES = ("noded", "noded-2", "noded-3")
GATEWAYS = ("gateway", "gateway-2")
PLAIN_POOL = "plain"  # has the default settings of a pool, and engines that crash under load
POOLS = (POOL, PLAIN_POOL, "embed", "rerank")
SLEEPING_POOLS = ("idle-a", "idle-b", "idle-c", "idle-d")  # each node has room for one
REPO = "acme/idle"  # their model on the hub
REPLICAS = 3
CRASH_ABOVE_RUNNING = 12  # in the plain pool
OVERLOAD_CLIENTS = 2 * CRASH_ABOVE_RUNNING + 8  # too many for both its replicas
WAIT_SECONDS = 600.0  # ends whatever hangs


class RequestStore(StrEnum):
    ETCD = "etcd"
    VALKEY = "valkey"
    VALKEY_CLUSTER = "valkey-cluster"


class Timers(StrEnum):
    DEFAULT = "default"
    SHORT = "short"  # those that the checks at the end wait for: the resume window and the restart back-off


@dataclass(frozen=True)
class Settings:
    seed: int
    duration: float = 240.0
    engine: Engine = Engine.SIM
    store: RequestStore = RequestStore.VALKEY_CLUSTER
    workers: int = 2
    timers: Timers = Timers.DEFAULT
    without: tuple[str, ...] = ()  # kinds of fault

    @property
    def resume_seconds(self) -> float:
        return 120.0 if self.timers is Timers.DEFAULT else 30.0

    @property
    def command(self) -> str:
        values = asdict(self) | {"without": " ".join(self.without)}
        flags = " ".join(f"--{name} {value}" for name, value in values.items() if value != "")
        return f"make soak ARGS='{flags}'"
