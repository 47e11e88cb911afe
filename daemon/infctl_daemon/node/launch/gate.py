"""SGLang's launch gate, at which a standby waits after its imports and before it loads any weights.

The gate asks for no key. SGLang serves it on the engine's address, and the engine plugin moves it to loopback.
"""

import aiohttp

from infctl.config.host_address import LOOPBACK
from infctl.domain.errors import StartFailed
from infctl_daemon.engine.argv import GATE_OFFSETS
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.launch.state import Launch
from infctl_daemon.proc import ports

TIMEOUT = aiohttp.ClientTimeout(total=3.0)
EXPOSED = f"its launch gate has no key, and only the engine plugin keeps it on {LOOPBACK}"


def add_gate(context: NodeContext, launch: Launch) -> tuple[str, ...]:
    """Give the launch a gate port, and return the engine's arguments for that. Raises StartFailed."""
    for offset in GATE_OFFSETS:
        port = launch.port + offset
        if ports.is_free(port) and ports.is_free(port, launch.address) and context.port_reservations.take(port):
            launch.gate_port = port
            return "--gated-launch-port", str(port)
    raise StartFailed(f"no free port for the launch gate above {launch.port}", reason="PortTaken")


def is_exposed(launch: Launch) -> bool:
    """Check whether the gate listens where other hosts may reach it, as it does if the plugin did not load."""
    return launch.address != LOOPBACK and not ports.is_free(launch.gate_port, launch.address)


async def is_waiting(context: NodeContext, launch: Launch) -> bool:
    return await _request(context, launch, "GET", "/health")


async def release(context: NodeContext, launch: Launch) -> bool:
    """Let the launch load. Return False if it has not reached its gate yet. Raises StartFailed."""
    if is_exposed(launch):
        raise StartFailed(EXPOSED)
    return await _request(context, launch, "POST", "/gate/activate")


async def _request(context: NodeContext, launch: Launch, method: str, path: str) -> bool:
    url = f"http://{LOOPBACK}:{launch.gate_port}{path}"
    try:
        async with context.http.request(method, url, timeout=TIMEOUT) as response:
            return response.status == 200
    except aiohttp.ClientError, TimeoutError:
        return False
