"""Lets a launch on a faulty GPU finish its streams before it is stopped.

The launch already gets no new requests. It is stopped when the engine is idle, or at the drain deadline (R4). A launch
that ends meanwhile, or that an operator drains, is left alone.
"""

import asyncio

from infctl.domain.causes import Cause
from infctl.domain.errors import NotReady
from infctl.domain.group import events as gev
from infctl.domain.group.machine import ALIVE, Phase
from infctl.store.records.cluster import GroupSpec
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.groups.group_loop import GroupLoop

POLL_INTERVAL = 1.0
SETTLE_SECONDS = 2.0  # seconds for requests that were in flight when routing stopped to reach the engine
MIN_IDLE_POLLS = 2  # consecutive idle polls: a scheduler's count is only as recent as its last batch


async def finish(context: NodeContext, loop: GroupLoop, launch: str, why: str, finding: str) -> None:
    """Wait until the launch is idle or the deadline passes, then post its end."""
    spec = _spec_of(loop, launch)
    if spec is None:
        return
    clock = asyncio.get_running_loop().time
    began = clock()
    idle_polls = 0
    deadline = began + spec.drain.sigterm
    was_serving = loop.state.phase in (Phase.READY, Phase.PUBLISHING)
    context.events.emit("gpu.drain", f"group/{loop.name}", message=why, fault_id=finding, launch=launch)
    while was_serving and clock() < deadline and loop.state.launch == launch and loop.state.phase in ALIVE:
        await asyncio.sleep(POLL_INTERVAL)
        current = loop.executor.launch
        if current is None or current.name != launch or current.engine is None:
            break
        try:
            running, _ = await current.engine.in_flight()
        except NotReady:
            running = 1  # an engine that does not respond is not known to be idle
        is_idle = running == 0 and clock() >= began + SETTLE_SECONDS
        idle_polls = idle_polls + 1 if is_idle else 0
        if idle_polls >= MIN_IDLE_POLLS:
            break
    loop.post(gev.DeviceFailed(launch, Cause.DEVICE, why, spec.drain.kill_grace, finding))


def _spec_of(loop: GroupLoop, launch: str) -> GroupSpec | None:
    current = loop.executor.launch
    return current.spec if current is not None and current.name == launch else None
