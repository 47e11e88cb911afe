"""The state and phases of a worker group; `machine` holds the transitions."""

from dataclasses import dataclass
from enum import StrEnum

from infctl.domain.group.restart import RestartPolicy


class Phase(StrEnum):
    IDLE = "idle"
    CLAIMING = "claiming"
    SPAWNING = "spawning"
    LOADING = "loading"
    CANARY = "canary"
    PUBLISHING = "publishing"
    READY = "ready"
    ENDING = "ending"
    BACKOFF = "backoff"
    FAILED = "failed"


ALIVE = frozenset({Phase.SPAWNING, Phase.LOADING, Phase.CANARY, Phase.PUBLISHING, Phase.READY})


@dataclass(frozen=True, slots=True)
class Group:
    """A group as its owner sees it.

    `failures`, `vain` and `own` are the fields of `restart.Failures`. `gave_up` explains the FAILED phase. `device` and
    `doubt`: why a GPU fault or a health check blocks new requests. `published`: the endpoint's state in the store.
    `reclaim`: the lease was lost or an operator raised the generation, so a new one must be claimed before publishing
    (R1). `kept_lease`: an adopted launch keeps its generation while this lease lives.

    `has_served`: the launch's spec has served at some time. `retries`: how often the group was tried again after it had
    failed. `ended`: the launches whose ends count as failures, each with its time.
    """

    name: str
    policy: RestartPolicy = RestartPolicy()
    phase: Phase = Phase.IDLE
    wanted: str = ""
    running: str = ""
    launch: str = ""
    generation: int = 0
    leased: bool = False
    reclaim: bool = False
    kept_lease: int = 0
    fault_pending: bool = False
    gone: bool = True
    end_reason: str = ""
    end_evidence: str = ""
    failures: tuple[float, ...] = ()
    vain: tuple[float, ...] = ()
    own: tuple[float, ...] = ()
    gave_up: str = ""
    has_served: bool = False
    retries: int = 0
    ended: tuple[tuple[str, float], ...] = ()
    ready_at: float | None = None
    doubt: str = ""
    doubt_why: str = ""
    published: str = ""
    device: str = ""
