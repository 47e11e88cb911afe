"""Reports on the rest of a host when its node is drained: its gateway and its etcd member.

All of it goes to stderr, and none of it changes the exit code, because scripts expect those of the node.
"""

import asyncio

from infctl.cli import io
from infctl.cli.progress import follow_until_closed, print_progress, show_gateway_plan
from infctl.client.diagnose.quorum import Quorum
from infctl.client.ops.host_gateway import HostGateway
from infctl.client.ops.intent_result import combine_statuses
from infctl.client.ops.intents import WrittenIntent
from infctl.domain.errors import InfctlError
from infctl.domain.operations.intents import IntentKind, State
from infctl.ports.store import Store
from infctl.store.keys import Keys


def show_host_gateway(gateway: HostGateway, deadline: float) -> None:
    if gateway.left_alone:
        warn_left_alone(gateway.target, gateway.left_alone)
    else:
        show_gateway_plan(gateway.target, deadline, gateway.requests, 1)


def warn_left_alone(target: str, why: str) -> None:
    io.err(
        f"warning: {target} is left alone, because {io.printable(why)}; stopping its host cuts any streams through it"
    )


def show_quorum(quorum: Quorum | None) -> None:
    if quorum is None:
        return
    hosts = " and ".join(f"node/{host}" for host in quorum.stopping)
    count = f"{quorum.remaining} of {quorum.members} members would remain, and the quorum needs {quorum.needed}"
    if quorum.remaining < quorum.needed:
        io.err(f"warning: stopping {hosts} loses etcd's quorum: {count}")
        io.err("  until it is back, running groups keep serving, but nothing can be changed")
    else:
        io.err(f"warning: stopping {hosts} also stops etcd there: {count}")
        if quorum.remaining == quorum.needed:
            io.err("  stop no other member until infctl cluster status shows all of them again")
    for host in quorum.down:
        io.err(f"  the member on {io.printable(host)} does not answer")
    for host in quorum.drained:
        io.err(f"  node/{host} has a member and is drained too, so it may be about to stop")


async def watch_host_gateway(store: Store, keys: Keys, written: WrittenIntent) -> None:
    """Follow the drain or undrain of a node's gateway, and print its outcome or a warning."""
    target = written.intent.target
    deadline = float(written.intent.parameters.get("deadline_s", 0.0))
    try:
        result = combine_statuses(await follow_until_closed(store, keys, written, deadline))
    except asyncio.CancelledError:
        io.err(f"the {written.intent.kind} of {target} continues too")
        raise
    except InfctlError as error:
        io.err(f"warning: {error.message}; see infctl describe {target}")
        return
    is_drain = written.intent.kind == IntentKind.DRAIN
    if is_drain and result.outcome in ("drained", "timeout") and result.message:
        io.err(f"warning: {target} fails /ready but is not idle ({result.message}); stopping its host cuts its streams")
        io.err(f"  send those clients to another gateway, then run infctl wait {target} --for drained")
    elif result.state != State.DONE:
        io.err(f"warning: the {written.intent.kind} of {target} has {result.state}: {result.message}")
    elif result.outcome != "unchanged":
        print_progress(f"{target} {result.outcome}")
