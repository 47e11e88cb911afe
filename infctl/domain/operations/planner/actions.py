"""The output of a plan. Each action is safe alone and in any order, so the controller may stop between any two.

`reason` is for the event log.
"""

from dataclasses import dataclass

from infctl.domain.operations.planner.spec import Host, Template


@dataclass(frozen=True, slots=True)
class Create:
    """Write the spec of a new group from `template`."""

    group: str
    pool: str
    role: str
    template_hash: str
    template: Template
    hosts: tuple[Host, ...]
    reason: str


@dataclass(frozen=True, slots=True)
class Update:
    """Copy `restart` and `drain` from `template` into the group's spec."""

    group: str
    template: Template


@dataclass(frozen=True, slots=True)
class Drain:
    """Write a drain intent. `below_min`: the pool's spec asks for fewer groups than `minReady`.

    `is_faulty`: the group's template is being reverted.
    """

    group: str
    reason: str
    below_min: bool = False
    is_faulty: bool = False


@dataclass(frozen=True, slots=True)
class Fence:
    """Stop new requests to a group whose owner is lost, like `infctl bump --fence-only`."""

    group: str
    reason: str


@dataclass(frozen=True, slots=True)
class Remove:
    """Delete the group's spec and hold. `fence`: it may still run, so end its launch as `infctl bump` does."""

    group: str
    reason: str
    fence: bool = False


Action = Create | Update | Drain | Fence | Remove
