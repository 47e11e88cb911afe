"""Drains and undrains a gateway together with the node whose name it has.

Invariant: a node's drain leaves at least one gateway ready, even if several commands run at once.
"""

from collections.abc import Collection
from dataclasses import dataclass

from infctl.client.ops.gateway_drain import plan_gateway_drain, put_gateway_intent, read_drainable
from infctl.client.ops.identities import list_identities
from infctl.client.ops.intents import WrittenIntent
from infctl.client.state.read import read_prefixes
from infctl.domain.errors import Conflict, NotFound
from infctl.domain.operations.intents import IntentKind
from infctl.ports.store import Store
from infctl.store.gateway_workers import group_workers
from infctl.store.keys import Keys
from infctl.store.records.access import CONTROL
from infctl.view.state.intents import open_intents

# Load balancers notice a failing /ready within about a minute (two checks 30 s apart), so later requests bypass them.
BALANCER_SECONDS = 90.0
NO_OTHER_GATEWAY = "no other gateway can serve"


@dataclass(frozen=True, slots=True)
class HostGateway:
    """`left_alone` says why it is not drained, or is empty."""

    target: str
    requests: int = 0
    left_alone: str = ""


def gateway_of(node: str) -> str:
    """Return `gateway/NAME` for `node/NAME`."""
    return f"gateway/{node.removeprefix('node/')}"


async def plan_host_gateway(store: Store, keys: Keys, node: str, targets: Collection[str]) -> HostGateway | None:
    """Return None if the node has no gateway, or `targets` name it themselves. Raises StoreError."""
    target = gateway_of(node)
    if target in targets or not await _has_gateway(store, keys, node):
        return None
    try:
        requests, others = await plan_gateway_drain(store, keys, target, _list_gateways(targets))
    except NotFound:
        return HostGateway(target, left_alone="it is not running")
    except Conflict as error:
        return HostGateway(target, left_alone=error.message.replace(target, "it", 1))
    return HostGateway(target, requests, "" if others else NO_OTHER_GATEWAY)


async def drain_host_gateway(
    store: Store, keys: Keys, node: str, targets: Collection[str], reason: str, deadline: float
) -> WrittenIntent | str:
    """Return the gateway's drain, or why it is left alone after all. Raises StoreError."""
    target = gateway_of(node)
    if (plan := await plan_host_gateway(store, keys, node, targets)) is None or plan.left_alone:
        return plan.left_alone if plan else "it is not running"
    grace = min(BALANCER_SECONDS, deadline / 2)
    parameters = {"deadline_s": deadline, "grace_s": grace}
    written = await put_gateway_intent(store, keys, IntentKind.DRAIN, target, reason, parameters)
    # Of two commands that drain the last two gateways, at least one now sees the other's intent.
    plan = await plan_host_gateway(store, keys, node, targets)
    if plan and plan.left_alone == NO_OTHER_GATEWAY:
        await put_gateway_intent(store, keys, IntentKind.UNDRAIN, target, NO_OTHER_GATEWAY, {})
        return NO_OTHER_GATEWAY
    return written


async def undrain_host_gateway(store: Store, keys: Keys, node: str, reason: str) -> WrittenIntent | str:
    """Return the gateway's undrain, or a note, which is empty if there is nothing to say. Raises StoreError."""
    target = gateway_of(node)
    is_draining = bool(open_intents(await read_prefixes(store, keys, ("intents",)), target))
    if not is_draining and not await _has_gateway(store, keys, node):
        return ""
    try:
        await read_drainable(store, keys, target)
    except NotFound:
        if is_draining:  # it would resume that drain when it starts
            await put_gateway_intent(store, keys, IntentKind.UNDRAIN, target, reason, {})
        return f"{target} is not running"
    except Conflict:
        return ""
    return await put_gateway_intent(store, keys, IntentKind.UNDRAIN, target, reason, {})


def _list_gateways(targets: Collection[str]) -> list[str]:
    return [gateway_of(target) if target.startswith("node/") else target for target in targets]


async def _has_gateway(store: Store, keys: Keys, node: str) -> bool:
    """A control host has one even while it is not registered."""
    snapshot = await read_prefixes(store, keys, ("gateways",))
    if node.removeprefix("node/") in group_workers(snapshot.gateways):
        return True
    return any(host.subject == node and host.kind == CONTROL for host in await list_identities(store, keys))
