"""The intents in progress, and their rows in tables."""

from collections.abc import Mapping

from infctl.domain.operations.intents import CLOSED
from infctl.store.records.intents import Intent, IntentStatus
from infctl.view.state.snapshot import Snapshot


def open_intents(snapshot: Snapshot, *targets: str) -> list[tuple[Intent, list[IntentStatus]]]:
    """Return the unfinished intents for these targets, oldest first, with their executors' statuses."""
    intents = []
    for name, intent in sorted(snapshot.intents.items()):
        statuses = {
            executor: status
            for (intent_id, executor), status in sorted(snapshot.intent_status.items())
            if intent_id == name
        }
        if intent.target in targets and not is_over(intent, statuses):
            intents.append((intent, list(statuses.values())))
    return intents


def is_over(intent: Intent, statuses: Mapping[str, IntentStatus]) -> bool:
    """Return whether all executors have finished (any one, if the intent names none). `statuses` is by executor."""
    closed = {executor for executor, status in statuses.items() if status.state in CLOSED}
    return closed.issuperset(intent.executors) if intent.executors else bool(closed)


INTENT_HEADS = ("INTENT", "KIND", "TARGET", "BY", "STATE", "STREAMS", "WAITING FOR", "NEXT")


def intent_rows(snapshot: Snapshot, *targets: str) -> list[tuple[str, ...]]:
    """Return one row per group of each unfinished intent."""
    rows: list[tuple[str, ...]] = []
    for intent, statuses in open_intents(snapshot, *targets):
        head = (intent.intent, intent.kind, intent.target, intent.actor)
        drains = [drain for status in statuses for drain in status.groups]
        if not drains:
            rows.append((*head, statuses[0].state if statuses else "not started", "-", "-", "-"))
        for drain in drains:
            next_step = f"{drain.next} at {drain.next_at}" if drain.next else "-"
            rows.append(
                (
                    *head,
                    drain.outcome or f"{drain.group} {drain.stage}",
                    str(drain.streams),
                    drain.waits_for or "-",
                    next_step,
                )
            )
        not_started = [
            f"node/{node}" for node in intent.executors if all(status.executor != f"node/{node}" for status in statuses)
        ]
        if not_started and drains:
            rows.append((*head, "not started", "-", ", ".join(not_started), "-"))
    return rows
