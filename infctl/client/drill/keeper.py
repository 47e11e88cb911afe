"""The keeper: a separate process that reverts a drill's faults, each registered before it is injected.

Invariant: it reverts on request, on a timeout, and when the drill dies (its stdin closes), so nothing stays frozen or
stopped. Reverting a fault that was never injected is harmless.

Input (JSON lines): the cluster, then `hold` and `undo`. Output: `ready`, `held` and `undone`.
"""

import asyncio
import json
import os
import resource
import signal
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from infctl.client.drill.kv_store import bring_back
from infctl.client.local import wires
from infctl.client.local.cluster import LocalCluster
from infctl.client.local.paired import restore_transfers
from infctl.client.local.plan import Layout
from infctl.client.local.processes import ProcessRecord, boot_id, send, wait_gone
from infctl.domain.drill.plan import Undo
from infctl.domain.errors import InfctlError


@dataclass(frozen=True, slots=True)
class PendingUndo:
    """A fault to revert by `until`, on the event loop's clock."""

    undo: Undo
    processes: tuple[ProcessRecord, ...]
    lines: tuple[str, ...]
    until: float


class Keeper:
    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        self._pending: dict[int, PendingUndo] = {}

    async def run(self, commands: asyncio.StreamReader) -> None:
        """Handle commands until stdin closes, then revert all remaining faults."""
        loop = asyncio.get_running_loop()
        next_line = asyncio.create_task(commands.readline())
        while True:
            due = min((pending.until for pending in self._pending.values()), default=None)
            await asyncio.wait({next_line}, timeout=None if due is None else max(0.0, due - loop.time()))
            if next_line.done():
                line = next_line.result()
                if not line:
                    break
                await self._handle(json.loads(line), loop.time())
                next_line = asyncio.create_task(commands.readline())
            for number, pending in list(self._pending.items()):
                if loop.time() >= pending.until:
                    await self._undo(number, "timed out")
        for number in sorted(self._pending, reverse=True):
            await self._undo(number, "the drill exited")

    async def _handle(self, line: dict[str, Any], now: float) -> None:
        number = line["id"]
        if line["do"] == "undo":
            await self._undo(number, "")
            return
        boot = boot_id()
        processes = tuple(ProcessRecord(title, pid, start, boot) for title, pid, start in line["processes"])
        self._pending[number] = PendingUndo(Undo(line["undo"]), processes, tuple(line["lines"]), now + line["seconds"])
        emit(kind="held", id=number)

    async def _undo(self, number: int, reason: str) -> None:
        pending = self._pending.pop(number, None)
        problem = ""
        if pending is not None:
            try:
                await self._revert(pending)
            except (InfctlError, OSError, ValueError) as error:
                problem = str(error)
        emit(kind="undone", id=number, why=reason, problem=problem)

    async def _revert(self, pending: PendingUndo) -> None:
        match pending.undo:
            case Undo.THAW:
                for process in pending.processes:
                    send(process, signal.SIGCONT)
            case Undo.MEND:
                await wires.cut(self._cluster.layout.root, pending.lines, ())
            case Undo.MOUNT:
                bring_back(self._cluster.layout)
            case Undo.RESUME:
                restore_transfers(self._cluster.layout)
            case Undo.POWER:
                for process in pending.processes:
                    send(process, signal.SIGKILL)
                await wait_gone(pending.processes, 10.0)
                await wires.cut(self._cluster.layout.root, pending.lines, ())
                await self._cluster.revive()
            case Undo.START:
                await self._cluster.revive()
            case Undo.MAKE_ROOM:
                for process in pending.processes:
                    if process.alive:
                        _, hard = resource.prlimit(process.pid, resource.RLIMIT_FSIZE)
                        resource.prlimit(process.pid, resource.RLIMIT_FSIZE, (hard, hard))
            case Undo.NOTHING | Undo.BY_ITSELF:
                pass


def emit(**fields: Any) -> None:
    """Write a message, ignoring errors: reverting must continue even if the drill has died."""
    try:
        sys.stdout.write(json.dumps(fields) + "\n")
        sys.stdout.flush()
    except OSError, ValueError:
        return


async def serve() -> None:
    commands = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(commands), sys.stdin)
    if not (line := await commands.readline()):
        return  # on a live cluster, daemons revert their own faults
    message = json.loads(line)
    layout = Layout(Path(message["folder"]))
    settings = {
        key: message[key] for key in ("etcd_members", "gateways", "gpus", "wired", "replicated", "request_store")
    }
    cluster = LocalCluster(layout, lambda _: None, **settings)
    emit(kind="ready")
    await Keeper(cluster).run(commands)


if __name__ == "__main__":
    if os.fork():
        os._exit(0)  # detach, so that the keeper survives however the drill dies
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    asyncio.run(serve())
