"""SGLang's launch gate, at which a standby waits after its imports and before it loads any weights.

SGLang serves it to anyone, on the engine's address. The engine plugin moves it to loopback, and makes it ask for the
launch's key.
"""

from enum import Enum, auto

import aiohttp

from infctl.config.host_address import LOOPBACK
from infctl.domain.errors import StartFailed
from infctl_daemon.engine.argv import GATE_OFFSETS
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.launch.state import Launch
from infctl_daemon.proc import ports

TIMEOUT = aiohttp.ClientTimeout(total=3.0)
EXPOSED = "only the engine plugin keeps others from opening its launch gate"


class Gate(Enum):
    SILENT = auto()  # the launch is not there yet, or hangs
    LOCKED = auto()
    UNLOCKED = auto()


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


async def probe(context: NodeContext, launch: Launch) -> Gate:
    """Ask the gate without the key, as any local user could."""
    status = await _request(context, launch, "GET", "/health", {})
    return {200: Gate.UNLOCKED, 401: Gate.LOCKED}.get(status, Gate.SILENT)


async def release(context: NodeContext, launch: Launch) -> bool:
    """Let the launch load. Return False if it has not reached its gate yet. Raises StartFailed."""
    if is_exposed(launch):
        raise StartFailed(EXPOSED)
    key = {"authorization": f"Bearer {launch.api_key}"}
    return await _request(context, launch, "POST", "/gate/activate", key) == 200


async def _request(context: NodeContext, launch: Launch, method: str, path: str, headers: dict[str, str]) -> int:
    """Return the response's status, or 0 if there is none."""
    url = f"http://{LOOPBACK}:{launch.gate_port}{path}"
    try:
        async with context.http.request(method, url, headers=headers, timeout=TIMEOUT) as response:
            return response.status
    except aiohttp.ClientError, TimeoutError:
        return 0
