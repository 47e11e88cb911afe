"""An embedded etcd cluster: one or three members on this machine, started and stopped together.

Invariants: names and peer ports are saved before any member starts, because etcd stores them permanently; a failed
start stops only the members that it started.

Three local members survive the loss of a process, not of the machine; they are for testing. A single member uses the
directory itself; three use one subdirectory each, plus `cluster.json`.
"""

import asyncio
import json
import os
from pathlib import Path

from infctl.adapters.etcd import EtcdStore
from infctl.adapters.etcd.admin import EtcdAdmin
from infctl.adapters.etcd_server import EmbeddedEtcd, RunningEtcd, peer_socket_url
from infctl.adapters.free_port import free_ports
from infctl.adapters.socket_folder import close_socket_folder, open_socket_folder
from infctl.domain.errors import ConfigError

SIZES = (1, 3)
_HAS_PEER_SOCKETS = "peer-sockets"


class EmbeddedCluster:
    """Members are named in the order of their endpoints: `etcd`, or `etcd-1` to `etcd-3`.

    A `private` cluster listens on Unix sockets that only its user can reach.
    """

    def __init__(
        self,
        folder: str | os.PathLike[str],
        size: int = 1,
        *,
        binary: str | os.PathLike[str] | None = None,
        unsafe_no_fsync: bool = False,
        private: bool = False,
    ) -> None:
        if size not in SIZES:
            raise ConfigError(f"cannot run {size} etcd members", hint="use 1, or 3 to tolerate the loss of one")
        self.dir = Path(folder).absolute()
        self.size = size
        self._is_private = private
        self._binary = binary
        self._unsafe_no_fsync = unsafe_no_fsync
        self.members: dict[str, EmbeddedEtcd] = {}
        if size == 1:
            self.members["etcd"] = EmbeddedEtcd(self.dir, binary=binary, unsafe_no_fsync=unsafe_no_fsync)
        elif ports := self._read_ports():
            self._add_members(ports)

    @property
    def running(self) -> dict[str, RunningEtcd]:
        """The running members, whichever process started them."""
        processes = {name: member.running for name, member in self.members.items() if member.dir.exists()}
        return {name: running for name, running in processes.items() if running is not None}

    @property
    def attached(self) -> bool:
        """Whether all members were running before `start`."""
        return all(member.attached for member in self.members.values())

    async def start(self, timeout: float = 30.0) -> list[RunningEtcd]:
        """Start the members that are not running, and wait for a quorum. Raises like `EmbeddedEtcd.start`."""
        if not self.members:
            self._add_members(self._choose_ports())
        if self._is_private and all(member.socket for member in self.running.values()):
            self.dir.mkdir(mode=0o700, parents=True, exist_ok=True)
            folder = open_socket_folder(self.dir)
            for member in self.members.values():
                member.socket_folder = folder
            if self.size > 1 and not (self.dir / _HAS_PEER_SOCKETS).exists():
                await self._move_peers_to_sockets(timeout)
        return await self._start_members(timeout)

    async def _move_peers_to_sockets(self, timeout: float) -> None:
        """Data of releases up to 0.3.0 knows the peers by their ports, and only a running cluster can change that."""
        if any(self.dir.glob("*/data")):
            store = EtcdStore([member.endpoint for member in await self._start_members(timeout, keep_ports=True)])
            try:
                admin = EtcdAdmin(store)
                for member in await admin.members():
                    await admin.update_member(member.id, peer_socket_url(member.name))
                await self._start_members(timeout)  # each has applied the changes once it serves a read
            finally:
                await store.close()
                await self._stop_members(timeout)
        (self.dir / _HAS_PEER_SOCKETS).touch()

    async def _start_members(self, timeout: float, *, keep_ports: bool = False) -> list[RunningEtcd]:
        members = list(self.members.values())
        for member in members:
            member.keeps_peer_port = keep_ports
        outcomes = await asyncio.gather(*(member.start(timeout) for member in members), return_exceptions=True)
        errors = [outcome for outcome in outcomes if isinstance(outcome, BaseException)]
        if errors:
            await asyncio.gather(*(member.stop() for member in members if not member.attached), return_exceptions=True)
            raise errors[0]
        return [outcome for outcome in outcomes if isinstance(outcome, RunningEtcd)]

    async def stop(self, timeout: float = 10.0) -> list[str]:
        """Stop all members and return the names of those that were running."""
        stopped = await self._stop_members(timeout)
        close_socket_folder(self.dir)
        return stopped

    async def _stop_members(self, timeout: float) -> list[str]:
        """Stop them one at a time: a leader waits for seconds to transfer leadership if the others exit with it."""
        members = {name: member for name, member in self.members.items() if member.dir.exists()}
        return [name for name, member in members.items() if await member.stop(timeout)]

    def _add_members(self, ports: dict[str, int]) -> None:
        for name in ports:
            self.members[name] = EmbeddedEtcd(
                self.dir / name, name=name, cluster=ports, binary=self._binary, unsafe_no_fsync=self._unsafe_no_fsync
            )

    def _choose_ports(self) -> dict[str, int]:
        ports = {f"etcd-{i}": port for i, port in enumerate(free_ports(self.size), 1)}
        self.dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        temporary = self.dir / ".cluster.json.new"
        temporary.write_text(json.dumps({"peer_ports": ports}), encoding="utf-8")
        os.replace(temporary, self.dir / "cluster.json")
        return ports

    def _read_ports(self) -> dict[str, int]:
        path = self.dir / "cluster.json"
        try:
            ports = json.loads(path.read_bytes())["peer_ports"]
            return {str(name): int(port) for name, port in ports.items()}
        except FileNotFoundError:
            return {}
        except (OSError, ValueError, KeyError, AttributeError, TypeError) as error:
            raise ConfigError(f"{path} does not list the members of this etcd cluster: {error!r}") from None
