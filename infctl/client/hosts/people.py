"""The agent's part in locking deleted people and hosts out (ADR 44).

Invariants: a host keeps its list of people while it cannot get a current one; once etcd has lost a user, no
connection from before that stays open, because etcd checks a watch only when it is opened.
"""

import os
from contextlib import aclosing
from pathlib import Path

import msgspec

from infctl.adapters.process_connections import close_connections
from infctl.client.hosts import etcd_member, units
from infctl.client.hosts.registry import Registry
from infctl.client.hosts.state import ETCD_PORT, FOLDER, HostState, require_state
from infctl.config.replace_file import replace_file
from infctl.config.security.people import PEOPLE_FILE, People

# The users who may have a connection to this host's etcd. The file outlasts the agent, but not the connections.
_CONNECTED = Path("/run/infctl-cluster.people")


def save_people(people: People | None, folder: Path = FOLDER) -> None:
    """Write the list for the daemon and the gateway. None keeps the last one. Raises ConfigError or OSError."""
    if people is None:
        return
    path = folder / PEOPLE_FILE
    content = msgspec.json.encode(people)
    if not path.exists() or path.read_bytes() != content:
        replace_file(path, content.decode(), mode=0o600)
    reader = (folder / "tokens").stat().st_uid
    if path.stat().st_uid != reader:
        os.chown(path, reader, -1)
        path.touch()  # so that the gateway tries again


async def sync_control(registry: Registry, state: HostState) -> None:
    """Update a control host's list, and end the watches of deleted users. Raises InfctlError or OSError."""
    if state.must_rejoin:
        return
    people = await registry.list_people()
    if require_state() != state:  # a restore has begun, and these may be the snapshot's
        return
    save_people(people)
    users = set(await registry.auth.users())
    known = set(_CONNECTED.read_text().split()) if _CONNECTED.exists() else set()
    if known - users:
        async with aclosing(Registry(state.cluster.name, [state.address])) as own_member:
            await own_member.auth.users()  # once it answers, it has applied the deletion and refuses new watches
        await end_watches()
    if known != users:
        replace_file(_CONNECTED, "\n".join(users), mode=0o600)


async def end_watches() -> None:
    """Close all client connections of this host's etcd. Those who may come back do so at once. Raises InfctlError."""
    try:
        close_connections(await units.read_main_pid(etcd_member.UNIT), ETCD_PORT)
    except OSError:  # an old kernel, or one that forbids tracing
        await units.run("systemctl", "try-restart", etcd_member.UNIT)
