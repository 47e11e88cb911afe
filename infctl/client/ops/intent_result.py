"""Combines the final statuses of an intent's executors into one result; the worst wins."""

from collections.abc import Sequence
from dataclasses import dataclass

from infctl.domain.operations.disruption import Rule
from infctl.domain.operations.intents import State
from infctl.store.records.intents import IntentStatus


@dataclass(frozen=True, slots=True)
class IntentResult:
    """`guarded`: a pool's disruption rule blocked it. `cut` counts the streams that were cut short."""

    state: str
    outcome: str
    message: str
    cut: int = 0
    guarded: bool = False


def node_of(status: IntentStatus) -> str:
    """Return the name of the node or gateway that reported the status."""
    return status.executor.removeprefix("node/").removeprefix("gateway/")


def combine_statuses(statuses: Sequence[IntentStatus]) -> IntentResult:
    """Combine one or more final statuses. With several executors, each message is prefixed with its source."""
    worst = max(statuses, key=_severity)
    message = worst.message
    if len(statuses) > 1 and worst.outcome != "unchanged":
        messages = [
            f"{status.executor}: {status.message}"
            for status in statuses
            if status.message and status.outcome != "unchanged"
        ]
        message = "; ".join(messages)
    return IntentResult(worst.state, worst.outcome, message, sum(status.cut for status in statuses), _is_guarded(worst))


def _is_guarded(status: IntentStatus) -> bool:
    return status.state == State.FAILED and any(rule in status.message for rule in Rule)


def _severity(status: IntentStatus) -> int:
    """Rank a status; higher is worse. Being blocked by a rule is retryable, so it ranks below other failures."""
    if status.state == State.FAILED and status.outcome != "refused":
        return 6 if _is_guarded(status) else 8
    if status.outcome == "refused" or status.state == State.EXPIRED:
        return 7
    order = ("unchanged", "cordoned", "drained", "restarted", "undrained")
    return order.index(status.outcome) if status.outcome in order else len(order)
