"""Writes intents to etcd and follows their status.

Invariant: the CLI never commands a daemon directly, so interrupting it does not stop the operation. An intent carries
the generation that the operator saw and a deadline for starting it.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import aclosing
from dataclasses import dataclass
from itertools import batched
from typing import Any

import msgspec

from infctl.client.connect import actor
from infctl.client.ops.intent_result import node_of
from infctl.client.ops.uncertain_write import uncertain_write
from infctl.client.state.read import read_prefixes
from infctl.client.state.store_liveness import StoreLiveness, discard
from infctl.domain.errors import Conflict, NotFound, StoreError
from infctl.domain.operations.intents import IntentKind, State
from infctl.ports.store import Compare, Events, Get, Put, Relist, Store
from infctl.store.codec import BadRecord, Stored, decode, decode_stored, encode
from infctl.store.fence import BY_INFCTL
from infctl.store.intent_timer import with_timer
from infctl.store.keys import Keys
from infctl.store.notifications import MAX_OPERATIONS, put_intents
from infctl.store.records.cluster import EventRecord, Generation, GroupSpec, NodeSpec
from infctl.store.records.intents import Intent, IntentStatus
from infctl.store.stamp import event_id, intent_id, now_text
from infctl.view.state.intents import is_over, open_intents
from infctl.view.state.nodes import executors

AUDIT_TTL_SECONDS = 6 * 3600.0
_TRIES = 4


@dataclass(frozen=True, slots=True)
class WrittenIntent:
    """A stored intent. `executors` are the nodes whose daemons carry it out."""

    intent: Intent
    executors: tuple[str, ...]
    revision: int


async def write_intent(
    store: Store, keys: Keys, kind: IntentKind, target: str, *, reason: str = "", parameters: dict[str, Any]
) -> WrittenIntent:
    """Write an intent for a group, a node or a GPU. Raises NotFound or StoreError."""
    (written,) = await write_intents(store, keys, kind, {target: parameters}, reason=reason)
    return written


async def write_intents(
    store: Store, keys: Keys, kind: IntentKind, parameters: Mapping[str, dict[str, Any]], *, reason: str
) -> list[WrittenIntent]:
    """Write an intent for each target in `parameters`. Raises NotFound or StoreError.

    They share a transaction, or the controller could replace the first target's groups on the second.
    """
    written = []
    for targets in batched(parameters, MAX_OPERATIONS, strict=False):
        built = [await _build_intent(store, keys, kind, target, reason, parameters[target]) for target in targets]
        all_nodes = [node for _, nodes in built for node in nodes]
        with uncertain_write(f"the {kind} of {', '.join(targets)} may have started", f"infctl describe {targets[0]}"):
            revision = await put_intents(store, keys, [intent for intent, _ in built], all_nodes)
        written += [WrittenIntent(intent, tuple(nodes), revision) for intent, nodes in built]
    return written


async def _build_intent(
    store: Store, keys: Keys, kind: IntentKind, target: str, reason: str, parameters: dict[str, Any]
) -> tuple[Intent, list[str]]:
    """Return the intent, and the nodes that execute it."""
    target_kind, _, name = target.partition("/")
    generation = 0
    nodes = [name]
    if target_kind == "group":
        txn = await store.txn([], [Get(keys.group_spec(name)), Get(keys.group_generation(name))])
        if not txn.gets[0]:
            raise NotFound(f"{target} not found", hint="infctl get groups")
        nodes = [decode(GroupSpec, txn.gets[0][0].value).node]
        if txn.gets[1]:
            generation = decode(Generation, txn.gets[1][0].value).generation
    elif target_kind == "gpu":
        nodes = parameters["owners"]
    else:
        await _check_node(store, keys, name)
        nodes = executors(await read_prefixes(store, keys, ("groups",)), name)
    intent = Intent(
        intent=intent_id(),
        kind=str(kind),
        target=target,
        generation=generation,
        actor=actor(),
        reason=reason,
        at=now_text(),
        executors=nodes if target_kind != "group" else [],
        parameters=parameters,
    )
    return await with_timer(store, intent), nodes


async def _check_node(store: Store, keys: Keys, name: str) -> None:
    txn = await store.txn([], [Get(keys.node_lease(name)), Get(keys.node_status(name)), Get(keys.node_spec(name))])
    if not any(txn.gets):
        raise NotFound(f"node/{name} not found", hint="infctl get nodes")


async def find_open(store: Store, keys: Keys, kind: IntentKind, target: str) -> WrittenIntent:
    """Return the newest unfinished intent of this kind for the target. Raises NotFound."""
    snapshot = await read_prefixes(store, keys, ("groups", "intents"))
    intents = [intent for intent, _ in open_intents(snapshot, target) if intent.kind == kind]
    if not intents:
        raise NotFound(f"no {kind} of {target} is in progress", hint=f"infctl describe {target}")
    intent = intents[-1]
    kv = await store.get(keys.intent(intent.intent))
    nodes = intent.executors or [snapshot.groups[target.partition("/")[2]].node]
    return WrittenIntent(intent, tuple(nodes), kv.mod_revision if kv else snapshot.revision)


async def find_unresponsive(store: Store, keys: Keys, nodes: Iterable[str]) -> list[str]:
    """Return the nodes whose daemons hold no lease."""
    return [node for node in nodes if await store.get(keys.node_lease(node)) is None]


async def follow(
    store: Store, keys: Keys, written: WrittenIntent, on_progress: Callable[[str], None] = discard
) -> AsyncIterator[IntentStatus]:
    """Yield each status of the intent until all executors have finished; `on_progress` reports etcd outages."""
    statuses: dict[str, IntentStatus] = {}
    liveness = StoreLiveness(on_progress)
    watch = store.watch(keys.intent_statuses(written.intent.intent), start_revision=written.revision)
    async with aclosing(watch):
        async for item in watch:
            liveness.take(item)
            values: list[bytes | None] = []
            if isinstance(item, Events):
                values = [event.value for event in item.events]
            elif isinstance(item, Relist):
                values = [kv.value for kv in item.kvs]
            for value in values:
                if value is None:
                    continue
                status = decode(IntentStatus, value)
                statuses[node_of(status)] = status
                yield status
                if is_over(written.intent, statuses):
                    return


@dataclass(frozen=True, slots=True)
class CordonResult:
    """The result of a cordon or uncordon. `drained`: a drain still holds the node's groups."""

    changed: bool
    drained: bool = False


async def set_cordon(store: Store, keys: Keys, node: str, *, cordoned: bool, reason: str = "") -> CordonResult:
    """Cordon or uncordon a node. Raises NotFound, Conflict or StoreError."""
    await _check_node(store, keys, node)

    def change(spec: NodeSpec) -> NodeSpec:
        if spec.cordoned == cordoned:
            return spec
        return msgspec.structs.replace(spec, cordoned=cordoned, reason=reason, actor=actor())

    before = await write_cordon(store, keys, node, f"node/{node}", change, cordoned=cordoned, reason=reason)
    return CordonResult(before.cordoned != cordoned, bool(before.drain))


async def write_cordon(
    store: Store,
    keys: Keys,
    node: str,
    address: str,
    change: Callable[[NodeSpec], NodeSpec],
    *,
    cordoned: bool,
    reason: str,
) -> NodeSpec:
    """Write the node's changed spec and a completed intent for `address` in one transaction. Return the spec before.

    This takes effect at once, even if the node's daemon is down. Raises Conflict or StoreError.
    """
    kind = IntentKind.CORDON if cordoned else IntentKind.UNCORDON
    key = keys.node_spec(node)
    operator = actor()
    for _ in range(_TRIES):
        kv = await store.get(key)
        try:
            stored = decode_stored(NodeSpec, kv.value if kv else encode(NodeSpec()), kv.mod_revision if kv else 0)
        except BadRecord:
            if address != f"node/{node}":  # the node itself may be cordoned
                raise
            # replace it, whichever state is wanted
            stored = Stored(NodeSpec(cordoned=not cordoned), {}, kv.mod_revision if kv else 0)
        if (spec := change(stored.record)) == stored.record:
            return stored.record
        intent = Intent(
            intent=intent_id(), kind=str(kind), target=address, actor=operator, reason=reason, at=now_text()
        )
        status = IntentStatus(
            intent=intent.intent, executor="infctl", state=str(State.DONE), outcome=f"{kind}ed", updated_at=intent.at
        )
        lease = (await store.grant(AUDIT_TTL_SECONDS)).id
        with uncertain_write(f"{address} may have been {kind}ed", f"infctl describe {address}"):
            txn = await store.txn(
                [Compare.unchanged(key, stored.mod_revision)],
                [
                    Put(key, stored.encode(spec)),
                    Put(keys.intent(intent.intent), encode(intent), lease),
                    Put(keys.intent_status(intent.intent, BY_INFCTL), encode(status), lease),
                    Put(keys.event(event_id()), encode(_event(intent, f"{kind}ed")), lease),
                ],
            )
        if txn.succeeded:
            return stored.record
        with contextlib.suppress(StoreError):
            await store.revoke(lease)
        await asyncio.sleep(0.05)
    raise Conflict(f"node/{node} is being modified concurrently", hint="run the command again")


def _event(intent: Intent, outcome: str) -> EventRecord:
    kind = f"{intent.target.partition('/')[0]}.{outcome}"
    return EventRecord(at=intent.at, kind=kind, subject=intent.target, actor=intent.actor, message=intent.reason)
