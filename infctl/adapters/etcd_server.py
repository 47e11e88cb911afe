"""An embedded etcd member: one process per directory, which later infctl processes can find again. Needs Linux.

Invariants:
* at most one etcd uses a directory: it inherits the lock and holds it as long as it lives;
* signals go through a pidfd, and only if pid *and* start time match;
* ready means that it serves a linearizable read;
* every wait has a deadline, and a failed start leaves no process behind.

A NOSPACE alarm (/health returns 503) never restarts it. Files: `etcd.lock`, `etcd.pid` while running, `etcd.json`
(version and ports), `etcd.log` and `data/`.
"""

import asyncio
import contextlib
import fcntl
import json
import logging
import os
import signal
import subprocess
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from infctl.adapters.etcd import EtcdStore
from infctl.adapters.etcd_binary import EtcdBinary, check_upgrade, command, find_etcd
from infctl.adapters.free_port import free_port, is_free
from infctl.adapters.pidfd import pidfd_open, pidfd_send_signal
from infctl.domain.errors import Conflict, InfctlError, StartFailed, StoreError

_log = logging.getLogger(__name__)

_POLL_S = 0.02
_KILL_S = 5.0  # SIGKILL needs no more, unless the disk hangs
_LOG_TAIL_BYTES = 2000
_warned: set[str] = set()  # warn once for all members


@dataclass(frozen=True, slots=True)
class RunningEtcd:
    """The content of the pid file; `start_ticks` (field 22 of /proc/<pid>/stat) guards against pid reuse."""

    pid: int
    start_ticks: int
    client_port: int
    peer_port: int
    version: str
    socket: str = ""  # it then has no ports

    @property
    def endpoint(self) -> str:
        return f"unix:{self.socket}" if self.socket else f"127.0.0.1:{self.client_port}"

    @property
    def alive(self) -> bool:
        return start_ticks(self.pid) == self.start_ticks


class EmbeddedEtcd:
    """One member on 127.0.0.1. A port of 0 means the one last used in this directory, or else a free one.

    Once started, an instance restarts only on the same client port, because its clients know no other.
    With `socket_folder`, it listens only there; with `keeps_peer_port`, also on the port that its peers still know.
    """

    def __init__(
        self,
        data_dir: str | os.PathLike[str],
        client_port: int = 0,
        *,
        peer_port: int = 0,
        binary: str | os.PathLike[str] | None = None,
        name: str = "infctl",
        cluster: Mapping[str, int] | None = None,
        unsafe_no_fsync: bool = False,
    ) -> None:
        """`cluster` maps each member's name to its peer port, if there are several."""
        self.dir = Path(data_dir).absolute()
        self._client_port = client_port
        self._peer_port = cluster[name] if cluster else peer_port
        self._configured_binary = binary
        self._name = name
        self._cluster = cluster
        self._unsafe_no_fsync = unsafe_no_fsync
        self.binary: EtcdBinary | None = None
        self.attached = False
        self.socket_folder: Path | None = None
        self.keeps_peer_port = False

    @property
    def log_path(self) -> Path:
        return self.dir / "etcd.log"

    @property
    def pid_path(self) -> Path:
        return self.dir / "etcd.pid"

    @property
    def running(self) -> RunningEtcd | None:
        """The member running in this directory, whichever process started it."""
        content = self._read_json(self.pid_path)
        with contextlib.suppress(KeyError, TypeError, ValueError):
            running = RunningEtcd(**content)
            if running.alive:
                return running
            _reap(running.pid)
        return self._find_process()

    @property
    def endpoint(self) -> str:
        """`host:port` of the running member. Raises StartFailed when there is none."""
        running = self.running
        if running is None:
            raise StartFailed(f"no etcd is running in {self.dir}", reason="EtcdNotRunning")
        return running.endpoint

    async def start(self, timeout: float = 30.0) -> RunningEtcd:
        """Start the member, or attach to a running one (`attached`), and wait until it is ready.

        Raises NotFound, ConfigError or InfctlError for problems that need fixing, otherwise StartFailed.
        """
        if self.running is None:
            self.binary = find_etcd(self._configured_binary)  # a download does not count against the timeout
        deadline = asyncio.get_running_loop().time() + timeout
        self.dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        for attempt in range(3):
            running = await self._lock_and_spawn(deadline)
            try:
                await self._wait_ready(running, deadline)
                self._client_port = running.client_port
                return running
            except StartFailed:
                if self.attached:
                    if running.alive or attempt == 2:
                        raise
                    continue  # the one we attached to was exiting
                await self.stop()
                # another process took the port before etcd could bind it: retry
                if attempt == 2 or "address already in use" not in self._log_tail() or self._client_port:
                    raise
            except BaseException:
                if not self.attached:
                    await asyncio.shield(self.stop())
                raise
        raise StartFailed("etcd found no free port")

    async def stop(self, timeout: float = 10.0) -> bool:
        """Send SIGTERM, then SIGKILL after `timeout`; return whether it was running. Any process of the user may call
        it."""
        running = self.running
        if running is None:
            return False
        try:
            pidfd = pidfd_open(running.pid)
        except ProcessLookupError:
            return False
        try:
            if not running.alive:  # the pid was reused before the pidfd was opened
                return False
            pidfd_send_signal(pidfd, signal.SIGTERM)
            if not await _wait_for_exit(pidfd, timeout):
                _log.warning("etcd %d ignored SIGTERM for %g s: killed", running.pid, timeout)
                pidfd_send_signal(pidfd, signal.SIGKILL)
                if not await _wait_for_exit(pidfd, _KILL_S):
                    raise InfctlError(
                        f"etcd {running.pid} does not exit", reason="EtcdStuck", hint="is its disk hanging?"
                    )
        finally:
            os.close(pidfd)
        _reap(running.pid)
        self.pid_path.unlink(missing_ok=True)
        return True

    async def _lock_and_spawn(self, deadline: float) -> RunningEtcd:
        loop = asyncio.get_running_loop()
        lock = os.open(self.dir / "etcd.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            while True:
                # before the lock, because a dying etcd can release it while its ports are still taken
                if running := self.running:
                    self.attached = True
                    return running
                with contextlib.suppress(BlockingIOError):
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                if loop.time() > deadline:
                    raise Conflict(f"{self.dir} is locked, but no embedded etcd is running there", reason="EtcdLocked")
                await asyncio.sleep(_POLL_S)
            self.attached = False
            return self._spawn(lock)
        finally:
            os.close(lock)  # etcd has inherited it

    def _spawn(self, lock: int) -> RunningEtcd:
        binary = self.binary = self.binary or find_etcd(self._configured_binary)
        saved = self._read_json(self.dir / "etcd.json")
        check_upgrade(binary, saved.get("version"))
        for warning in set(binary.warnings) - _warned:
            _log.warning("%s", warning)
            _warned.add(warning)
        peers = self._cluster or {self._name: 0}
        if self.socket_folder:
            client_port = peer_port = 0
            socket = str(self.socket_folder / f"{self._name}:0")
            client_url = f"unix://{self._name}:0"  # etcd 3.4 takes only names of this form, in its working directory
            peer_urls = {name: peer_socket_url(name) for name in peers}
        else:
            client_port, peer_port = self._choose_ports(saved)
            socket = ""
            client_url = f"http://127.0.0.1:{client_port}"
            peer_urls = {name: f"http://127.0.0.1:{port or peer_port}" for name, port in peers.items()}
        # before it can touch the data: a newer minor may change the files and die before it is ready
        addresses = {"client_port": client_port, "peer_port": peer_port, "socket": socket}
        self._write_json("etcd.json", {"version": binary.version_text, **addresses})
        argv = command(
            binary,
            name=self._name,
            data_dir=self.dir / "data",
            client_url=client_url,
            peer_url=peer_urls[self._name],
            cluster=peer_urls,
            unsafe_no_fsync=self._unsafe_no_fsync,
        )
        if self.keeps_peer_port:
            argv[argv.index("--listen-peer-urls") + 1] += f",http://127.0.0.1:{self._peer_port}"
        with open(self.log_path, "wb") as log:
            process = subprocess.Popen(
                argv,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.socket_folder or self.dir,
                pass_fds=(lock,),
                start_new_session=True,  # it outlives this process and its terminal, until stop()
            )
        process.returncode = 0  # we wait for it by pid; Popen would complain of a child that outlives the object
        running = RunningEtcd(
            process.pid, start_ticks(process.pid) or 0, client_port, peer_port, binary.version_text, socket
        )
        self._write_json(self.pid_path.name, asdict(running))
        return running

    def _choose_ports(self, saved: Mapping[str, Any]) -> tuple[int, int]:
        if self._client_port and not is_free(self._client_port):
            hint = "find it with ss -ltnp"
            raise StartFailed(f"another program uses etcd's port {self._client_port}", reason="PortTaken", hint=hint)
        # the peers' ports are taken, although they look free until their members start
        peers = tuple((self._cluster or {}).values()) or (self._peer_port or 0,)
        client_port = self._client_port or free_port(saved.get("client_port"), other_than=peers)
        return client_port, self._peer_port or free_port(saved.get("peer_port"), other_than=(client_port,))

    async def _wait_ready(self, running: RunningEtcd, deadline: float) -> None:
        loop = asyncio.get_running_loop()
        problem = "no answer"
        async with EtcdStore([running.endpoint]) as store:
            while loop.time() < deadline:
                if not running.alive:
                    raise StartFailed(f"etcd exited during start-up: {self._log_tail()}", reason="EtcdStartFailed")
                if await _is_healthy(running, deadline - loop.time()):
                    try:
                        await store.get("ready", timeout=max(0.1, min(2.0, deadline - loop.time())))
                        return
                    except StoreError as error:
                        problem = error.message
                await asyncio.sleep(_POLL_S)
        raise StartFailed(f"etcd is not ready ({problem}): {self._log_tail()}", reason="EtcdStartFailed")

    def _find_process(self) -> RunningEtcd | None:
        """Find the process by its arguments, in case its parent died before writing the pid file."""
        saved = self._read_json(self.dir / "etcd.json")
        data_dir = str(self.dir / "data").encode()
        for proc_dir in Path("/proc").iterdir() if saved else ():
            if not proc_dir.name.isdigit():
                continue
            with contextlib.suppress(OSError, KeyError):
                argv = (proc_dir / "cmdline").read_bytes().split(b"\0")
                if b"--data-dir" in argv and argv[argv.index(b"--data-dir") + 1] == data_dir:
                    ticks = start_ticks(int(proc_dir.name))
                    if ticks is not None and proc_dir.stat().st_uid == os.geteuid():
                        return RunningEtcd(
                            int(proc_dir.name),
                            ticks,
                            saved["client_port"],
                            saved["peer_port"],
                            saved["version"],
                            saved.get("socket", ""),
                        )
        return None

    def _log_tail(self) -> str:
        try:
            return self.log_path.read_bytes()[-_LOG_TAIL_BYTES:].decode(errors="replace").strip()
        except OSError:
            return ""

    def _read_json(self, path: Path) -> dict[str, Any]:
        try:
            content = json.loads(path.read_bytes())
        except OSError, ValueError:
            return {}
        return content if isinstance(content, dict) else {}

    def _write_json(self, name: str, content: dict[str, Any]) -> None:
        """Write a file atomically."""
        temporary = self.dir / f".{name}.new"
        with open(temporary, "w") as file:
            json.dump(content, file)
            file.flush()
            os.fsync(file.fileno())
        os.replace(temporary, self.dir / name)


def peer_socket_url(name: str) -> str:
    return f"unix://{name}:1"


def _reap(pid: int) -> None:
    """Reap the process if it is our child."""
    with contextlib.suppress(ChildProcessError):
        os.waitpid(pid, os.WNOHANG)


def start_ticks(pid: int) -> int | None:
    """Return the process's start time in clock ticks since boot; None once all its threads have exited."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError, ValueError:
        return None
    # The state is the main thread's. Until the other threads have exited too, files and ports stay open.
    thread_count = int(fields[17])
    has_exited = fields[0] in "ZX" and thread_count <= 1
    return None if has_exited else int(fields[19])


async def _wait_for_exit(pidfd: int, timeout: float) -> bool:
    """Wait on a pidfd: it becomes readable when the process is dead, reaped or not."""
    loop = asyncio.get_running_loop()
    ended = asyncio.Event()
    loop.add_reader(pidfd, ended.set)
    try:
        await asyncio.wait_for(ended.wait(), timeout)
        return True
    except TimeoutError:
        return False
    finally:
        loop.remove_reader(pidfd)


async def _is_healthy(running: RunningEtcd, timeout: float) -> bool:
    """Check that GET /health returns 200."""
    try:
        async with asyncio.timeout(max(0.1, min(2.0, timeout))):
            if running.socket:
                reader, writer = await asyncio.open_unix_connection(running.socket)
            else:
                reader, writer = await asyncio.open_connection("127.0.0.1", running.client_port)
            try:
                writer.write(b"GET /health HTTP/1.0\r\nHost: localhost\r\n\r\n")
                status = await reader.readline()
                return status.split()[1:2] == [b"200"]
            finally:
                writer.close()
    except OSError, TimeoutError:
        return False
