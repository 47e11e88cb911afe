"""Records of the controller and of the operator's commands to it."""

import msgspec

from infctl.domain.operations.planner.spec import HostFailure, Move, Sleep, State
from infctl.store.codec import Record
from infctl.store.records.change_note import ChangeNote
from infctl.store.records.cluster import RoleSpec
from infctl.store.records.kv_store import KvStore

CONTROLLER = "controller"  # the actor of its intents and events


class Leader(Record, frozen=True, kw_only=True):
    """`nodes/@controller/leader`, leased: the daemon that runs the controller. All its writes compare this key.

    `blocked` says why it currently holds back, such as many nodes missing at once.
    """

    node: str
    since: str = ""
    blocked: str = ""


class ControllerPause(Record, frozen=True, kw_only=True):
    """`nodes/@controller/pause`, written by infctl: while it exists, the controller changes no group."""

    actor: str = ""
    reason: str = ""
    at: str = ""
    differences: tuple[str, ...] = ()  # between a restored store and what daemons were running


class RolloutControl(Record, frozen=True, kw_only=True):
    """`pools/<p>/rollout`, written by infctl. `promoted` is the template hash whose canaries the operator accepted.

    The controller clears it once its rollout has ended. Raising `retries` starts a failed or reverted
    rollout again.
    """

    paused: bool = False
    promoted: str = ""
    retries: int = 0
    actor: str = ""
    at: str = ""


class RoleStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The controller's groups of one role. `desired` is the replica count after autoscaling, without spares.

    `spares` get requests only while fewer than `desired` other groups are ready. `unplaced` groups fit nowhere, and
    `why_unplaced` gives the reason for each node, up to a limit.
    """

    desired: int = 0
    groups: int = 0
    ready: int = 0
    updated: int = 0
    spares: list[str] = msgspec.field(default_factory=list)
    unplaced: int = 0
    why_unplaced: dict[str, str] = msgspec.field(default_factory=dict)
    moves: list[Move] = msgspec.field(default_factory=list)  # that make room for the unplaced groups, in their order
    load_seconds: float = 0.0  # how long the latest group of an autoscaled role took to start


class RevisionSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The fields of `PoolSpec` that decide, with the templates, what a replica is and serves."""

    model: str
    aliases: list[str]
    canary_prompt: str
    canary_tokens: int
    canary_answer: list[int]
    canary_revision: str
    kv_store: KvStore | None


class PoolRevision(msgspec.Struct, frozen=True, kw_only=True):
    """One version of a pool's templates and how its rollout ended. `number` only grows."""

    number: int
    template_hash: str
    roles: dict[str, RoleSpec]
    settings: RevisionSettings | None = None  # None: 0.2.0 stored it, and those of the spec apply
    restarted_at: str = ""
    state: str = ""
    message: str = ""
    at: str = ""
    change_note: ChangeNote | None = None


class PoolStatus(Record, frozen=True, kw_only=True):
    """`pools/<p>/status`, durable, written by the controller for the pool spec of mod revision `spec_revision`.

    `state` is complete, progressing, awaiting-promotion, paused, reverting, reverted or failed; `message` says what it
    waits for or what went wrong. `target` is the template hash that groups converge to, and `stable` the last one that
    completed. `history` is bounded, newest first. `control_revision` is the mod revision of the `RolloutControl` seen.
    `may_stop` maps groups of a node that is being drained to that intent, once no replacement is starting for them.
    """

    pool: str
    state: str
    message: str = ""
    hint: str = ""
    spec_revision: int = 0
    control_revision: int = 0
    target: str = ""
    stable: str = ""
    promoted: bool = False  # the target's canaries were accepted
    retries: int = 0  # the `RolloutControl.retries` that was acted on
    roles: dict[str, RoleStatus] = msgspec.field(default_factory=dict)
    history: list[PoolRevision] = msgspec.field(default_factory=list)
    may_stop: dict[str, str] = msgspec.field(default_factory=dict)
    updated_at: str = ""
    on_trial: bool = False  # gateways give the target's groups their share of requests, and probe them
    evidence: str = ""  # what the new and the old groups served in a minute, when the target was last judged
    previous: str = ""  # the template hash to revert to if the groups fail soon after their rollout
    host_failures: list[HostFailure] = msgspec.field(default_factory=list)
    retry_after: float = 0.0  # seconds from the newest revision's last failure to its next try; 0: none is planned
    failed_to_start: bool = False  # that failure came before its groups served
    sleep: Sleep = Sleep()
    # of a pool that may sleep, from its last endpoints: what a gateway must know to accept its requests
    routes: list[str] = msgspec.field(default_factory=list)
    context_length: int = 0

    @property
    def rollout_state(self) -> str:
        """`state`, except that a pool that only waits for a restarted, added or moved group has no rollout."""
        is_rolled_out = bool(self.history) and self.history[0].state == State.COMPLETE
        return State.COMPLETE if is_rolled_out and self.state == State.PROGRESSING else self.state
