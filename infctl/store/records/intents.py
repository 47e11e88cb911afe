"""Records of operator intents, their statuses, group holds and disruptions."""

from typing import Any

import msgspec

from infctl.store.codec import Record


class Hold(Record, frozen=True, kw_only=True):
    """`groups/<g>/hold`: blocks new launches. `by` is what was drained: the group, its node or `gpu/NODE/PCI`.

    `state` is "draining" until the launch has stopped, then "drained".
    """

    group: str
    intent: str
    by: str
    state: str
    actor: str = ""
    reason: str = ""
    at: str = ""


class Intent(Record, frozen=True, kw_only=True):
    """`intents/<id>`: a one-time operation, written by the CLI and executed by the target's daemon.

    `generation` is the target's when the intent was written (0: none, or a node). It expires unless started while
    the lease `timer` lasts, which is until `not_after_ms` on its writer's clock. For a node, `executors` lists the
    nodes involved, the target first; each has its own status. If empty, the group's owner executes it.
    """

    intent: str
    kind: str
    target: str
    generation: int = 0
    actor: str = ""
    reason: str = ""
    at: str = ""
    not_after_ms: float = 0.0
    timer: int = 0
    executors: list[str] = msgspec.field(default_factory=list)
    parameters: dict[str, Any] = msgspec.field(default_factory=dict)


class DrainProgress(msgspec.Struct, frozen=True, kw_only=True):
    """One group's drain progress. Counts are of running streams; `next` happens by `next_at`."""

    group: str
    stage: str
    streams: int = 0
    oldest_at_ms: float = 0.0
    tokens: int = 0
    waits_for: str = ""
    next: str = ""
    next_at: str = ""
    outcome: str = ""
    message: str = ""
    moved: int = 0
    cut: int = 0


class IntentStatus(Record, frozen=True, kw_only=True):
    """`intents/<id>/status/<executor>`: `state` is running, done, failed or expired; the last three never change.

    `outcome` is a stable word: drained, undrained, restarted, cordoned, uncordoned, cleared, unchanged,
    refused, failed, expired, cancelled, unconfirmed, migrated, drilled, timeout.
    """

    intent: str
    executor: str
    state: str
    began_at: str = ""
    began_ms: float = 0.0
    deadline_at: str = ""
    outcome: str = ""
    message: str = ""
    moved: int = 0
    cut: int = 0
    groups: list[DrainProgress] = msgspec.field(default_factory=list)
    updated_at: str = ""
    launch: str | None = None  # the one that a restart ends; "" if none ran


class Disruption(msgspec.Struct, frozen=True, kw_only=True):
    """A group that the daemon of `node` is draining."""

    node: str
    intent: str
    at: str = ""


class Disruptions(Record, frozen=True, kw_only=True):
    """`disruptions/<p>`: the pool's groups that are being drained. Written only by compare-and-swap."""

    pool: str
    groups: dict[str, Disruption] = msgspec.field(default_factory=dict)
