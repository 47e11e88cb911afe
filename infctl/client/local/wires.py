"""The relayed links of a local cluster, which drills can cut.

Gateways reach engines at `FAR`, where the relay listens on the engine's port. Each daemon and gateway reaches etcd
through its own relay ports.
"""

import asyncio
import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from infctl.adapters.free_port import free_engine_port, free_ports
from infctl.config.replace_file import replace_file
from infctl.domain.errors import InfctlError

FILE = "lines.json"
CONTROL = "relay.sock"
NEAR = "127.0.0.1"
FAR = "127.0.0.2"
ANSWER_S = 10.0


@dataclass(frozen=True, slots=True)
class Line:
    """A relayed link from `listen` to `to`. `end` is its source process or its destination group.

    Port 0 in `to` stands for a Unix socket.
    """

    name: str
    end: str
    listen: tuple[str, int]
    to: tuple[str, int]


def read_lines(folder: Path) -> list[Line]:
    """Return the links; empty if the cluster has no relay."""
    try:
        links = json.loads((folder / FILE).read_bytes())
    except FileNotFoundError:
        return []
    return [Line(link["name"], link["end"], tuple(link["listen"]), tuple(link["to"])) for link in links]


def lines_of(folder: Path) -> dict[str, tuple[str, ...]]:
    """Return link names by process (links to etcd) or group (links from gateways)."""
    names_by_end: dict[str, tuple[str, ...]] = {}
    for line in read_lines(folder):
        names_by_end[line.end] = (*names_by_end.get(line.end, ()), line.name)
    return names_by_end


def write_links(folder: Path, endpoints: Sequence[str], processes: Iterable[str], groups: Iterable[str]) -> None:
    """Choose and record the ports of all links. Raises StartFailed."""
    lines = []
    for process in processes:
        for member, (endpoint, port) in enumerate(zip(endpoints, free_ports(len(endpoints)), strict=True)):
            lines.append(
                Line(f"{process} to etcd {member}", process, (NEAR, port), (endpoint.removeprefix("unix:"), 0))
            )
    for group in groups:
        port = free_engine_port((NEAR, FAR))
        lines.append(Line(f"gateways to {group}", group, (FAR, port), (NEAR, port)))
    replace_file(folder / FILE, json.dumps([asdict(line) for line in lines]))


def etcd_of(folder: Path, process: str) -> tuple[str, ...]:
    """Return a process's relayed etcd endpoints."""
    lines = [line for line in read_lines(folder) if line.end == process]
    return tuple(f"{line.listen[0]}:{line.listen[1]}" for line in lines)


def ports_of(folder: Path) -> Mapping[str, int]:
    """Return each group's engine port."""
    return {line.end: line.to[1] for line in read_lines(folder) if line.listen[0] == FAR}


async def cut(folder: Path, lines: Collection[str], ways: Collection[str]) -> int:
    """Block these directions (none: unblock) and return the number of connections affected.

    Raises InfctlError if the relay does not respond.
    """
    try:
        async with asyncio.timeout(ANSWER_S):
            reader, writer = await asyncio.open_unix_connection(folder / CONTROL)
            try:
                writer.write(json.dumps({"lines": list(lines), "ways": list(ways)}).encode() + b"\n")
                return int(json.loads(await reader.readline())["connections"])
            finally:
                writer.close()
    except (OSError, ValueError, KeyError, TimeoutError) as error:
        raise InfctlError(f"the relay is not responding: {error!r}", reason="DrillFailed") from None
