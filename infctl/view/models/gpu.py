"""The GPU-related parts of JSON documents."""

import msgspec

from infctl.view.models.base import View


class FindingView(View, frozen=True, kw_only=True):
    """An open GPU problem. `settled`: the driver's verdict has arrived or timed out. `cause` is the id of the finding
    that caused it.
    """

    id: str
    key: str
    fault_class: str = msgspec.field(name="class")
    source: str | None
    evidence: str | None
    count: int
    cause: str | None
    settled: bool
    first_at: str | None
    last_at: str | None


class NodeGpuView(View, frozen=True, kw_only=True):
    """Summary of one of a node's GPUs; `state` is as in the GPU's own document."""

    name: str
    index: int | None
    model: str | None
    state: str
    reason: str | None
    held: bool


class GpuStatusView(View, frozen=True, kw_only=True):
    """`state` is ok, degraded, unknown, drain, reset, reboot or lost; it is unknown while the node's daemon is not
    responding. `held`: new launches are blocked. `action`: what the operator should do. `recoveryAction`: the driver's
    recommendation, or null. `since`: when it entered this state. `cordoned`: an operator has cordoned or drained it.
    """

    node: str
    index: int | None
    uuid: str | None
    pci: str
    model: str | None
    memory_bytes: int | None
    driver: str | None
    state: str
    reason: str | None
    message: str | None
    action: str | None
    held: bool
    cordoned: bool
    recovery_action: str | None
    groups: list[str]
    findings: list[FindingView]
    since: str | None
