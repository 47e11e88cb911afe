"""Plans a gateway's drain, and writes its drain and undrain intents. The gateway executes them itself."""

import asyncio

from infctl.client.connect import actor
from infctl.client.ops.intents import AUDIT_TTL_SECONDS, WrittenIntent
from infctl.client.ops.uncertain_write import uncertain_write
from infctl.client.state.read import read_prefixes
from infctl.domain.errors import Conflict, NotFound
from infctl.domain.operations.intents import IntentKind
from infctl.ports.store import Store
from infctl.store.codec import encode
from infctl.store.gateway_workers import group_workers, merge_workers
from infctl.store.intent_timer import with_timer
from infctl.store.keys import Keys
from infctl.store.records.intents import Intent
from infctl.store.stamp import intent_id, now_text
from infctl.view.state.gateways import gateway_phase, gateway_requests
from infctl.view.state.intents import open_intents
from infctl.view.state.snapshot import Snapshot

REGISTER_POLLS = 20
REGISTER_POLL_SECONDS = 0.25


def is_gateway(target: str) -> bool:
    return target.startswith("gateway/")


async def plan_gateway_drain(store: Store, keys: Keys, target: str, beside: list[str]) -> tuple[int, int]:
    """Return its requests in flight, and how many gateways stay ready if `beside` are drained too.

    Raises NotFound, Conflict or StoreError.
    """
    snapshot = await read_drainable(store, keys, target)
    intents = await read_prefixes(store, keys, ("intents",))
    others = [
        name
        for name in group_workers(snapshot.gateways)
        if f"gateway/{name}" not in beside
        and gateway_phase(snapshot, name) == "Ready"
        and not _is_about_to_drain(intents, f"gateway/{name}")
    ]
    return gateway_requests(snapshot.gateways.values(), target.partition("/")[2]), len(others)


def _is_about_to_drain(snapshot: Snapshot, target: str) -> bool:
    """A gateway's record shows a drain only a moment after it was requested."""
    kinds = [intent.kind for intent, _ in open_intents(snapshot, target)]
    return kinds[-1:] == [IntentKind.DRAIN]


async def write_gateway_intent(
    store: Store, keys: Keys, kind: IntentKind, target: str, reason: str, deadline: float = 0.0
) -> WrittenIntent:
    """Raises NotFound, Conflict or StoreError."""
    await read_drainable(store, keys, target)
    return await put_gateway_intent(store, keys, kind, target, reason, {"deadline_s": deadline} if deadline else {})


async def put_gateway_intent(
    store: Store, keys: Keys, kind: IntentKind, target: str, reason: str, parameters: dict[str, float]
) -> WrittenIntent:
    """Write the intent even if the gateway is not running. Raises StoreError."""
    name = target.partition("/")[2]
    intent = Intent(
        intent=intent_id(), kind=str(kind), target=target, actor=actor(), reason=reason, at=now_text(),
        executors=[name], parameters=parameters,
    )  # fmt: skip
    intent = await with_timer(store, intent)
    lease = await store.grant(parameters.get("deadline_s", 0.0) + AUDIT_TTL_SECONDS)
    with uncertain_write(f"the {kind} of {target} may have started", f"infctl describe {target}"):
        revision = await store.put(keys.intent(intent.intent), encode(intent), lease=lease.id)
    return WrittenIntent(intent, (name,), revision)


async def read_drainable(store: Store, keys: Keys, target: str) -> Snapshot:
    """Return the gateways' records. Raises NotFound, Conflict or StoreError."""
    name = target.partition("/")[2]
    # An etcd outage can cost a live gateway its lease, and it takes a moment to register again.
    # A budget of reads, because a deadline could pass during one read that waits for the outage to end.
    for _ in range(REGISTER_POLLS):
        snapshot = await read_prefixes(store, keys, ("gateways",))
        record = merge_workers(snapshot.gateways).get(name)
        if record is not None:
            break
        await asyncio.sleep(REGISTER_POLL_SECONDS)
    else:
        raise NotFound(f"{target} not found", hint="infctl get gateways")
    if record.replaced_by:
        message = f"{target} has been replaced, and exits once its streams have finished"
        raise Conflict(message, reason="Refused", hint=f"name gateway/{record.replaced_by} instead")
    return snapshot
