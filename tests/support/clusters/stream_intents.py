"""Writes single intents to cancel or migrate streams; gateways execute them."""

from infctl.client.connect import actor
from infctl.client.ops.intents import WrittenIntent
from infctl.domain.errors import NotFound
from infctl.domain.operations.intents import IntentKind
from infctl.domain.request.phases import TERMINAL
from infctl.ports.store import Get, Store
from infctl.store.codec import decode
from infctl.store.keys import Keys
from infctl.store.records.cluster import Generation
from infctl.store.records.intents import Intent
from infctl.store.stream_intents import build_intent, build_stream_intent, read_streams, write


async def cancel_stream(store: Store, keys: Keys, request: str, *, reason: str = "") -> WrittenIntent:
    """Cancel a request wherever it runs. Raises NotFound or StoreError."""
    return await _of_stream(store, keys, IntentKind.CANCEL, request, reason, {})


async def migrate_stream(store: Store, keys: Keys, request: str, *, to: str = "", reason: str = "") -> WrittenIntent:
    """Migrate a request, optionally to a specific group. Raises NotFound or StoreError."""
    return await _of_stream(store, keys, IntentKind.MIGRATE, request, reason, {"to": to} if to else {})


async def migrate_group(store: Store, keys: Keys, group: str, *, to: str = "", reason: str = "") -> WrittenIntent:
    """Migrate all streams off a group. Raises NotFound or StoreError."""
    reads = await store.txn([], [Get(keys.group_generation(group)), Get(keys.gateways, prefix=True)])
    if not reads.gets[0]:
        raise NotFound(f"group/{group} has never run", hint="infctl get groups")
    generation = decode(Generation, reads.gets[0][0].value).generation
    gateways = sorted(kv.key.removeprefix(keys.gateways) for kv in reads.gets[1])
    if not gateways:
        raise NotFound("no gateway is running", hint="infctl get gateways")
    parameters = {"to": to} if to else {}
    intent = build_intent(
        IntentKind.MIGRATE, f"group/{group}", generation, gateways, by=actor(), reason=reason, parameters=parameters
    )
    return await _write(store, keys, intent)


async def _of_stream(
    store: Store, keys: Keys, kind: IntentKind, request: str, reason: str, parameters: dict[str, str]
) -> WrittenIntent:
    running = [r for r in await read_streams(store, keys, request) if r.state not in TERMINAL]
    if not running:
        raise NotFound(f"stream/{request} is not running", hint="infctl get streams")
    intent = build_stream_intent(kind, request, running, by=actor(), reason=reason, parameters=parameters)
    return await _write(store, keys, intent)


async def _write(store: Store, keys: Keys, intent: Intent) -> WrittenIntent:
    return WrittenIntent(intent, tuple(intent.executors), await write(store, keys, intent))
