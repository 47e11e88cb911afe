"""Times an intent's start deadline with an etcd lease, so that its writer's and executor's clocks need not agree."""

from msgspec.structs import replace

from infctl.domain.errors import LeaseLost
from infctl.ports.store import Store
from infctl.store.records.intents import Intent
from infctl.store.stamp import now_ms

START_WITHIN = 600.0


async def with_timer(store: Store, intent: Intent, seconds: float = START_WITHIN) -> Intent:
    """Return the intent with its start deadline, `seconds` from now. Raises StoreError."""
    return replace(intent, timer=(await store.grant(seconds)).id, not_after_ms=now_ms() + seconds * 1000.0)


async def start_deadline_ms(store: Store, intent: Intent) -> float:
    """Return the start deadline on this host's clock. Raises StoreError."""
    if not intent.timer:  # written by 0.1.0
        return intent.not_after_ms
    try:
        return (await store.time_to_live(intent.timer) + 1.0) * 1000.0 + now_ms()  # etcd rounds down
    except LeaseLost:
        return min(intent.not_after_ms, now_ms() - 1.0)
