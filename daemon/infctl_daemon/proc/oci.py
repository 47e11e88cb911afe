"""Runs containers with podman or Docker (ADR 24).

The runtime starts a container wherever it likes, so we find its pid 1 in /proc and watch that process's child like any
engine. When that child exits, so does pid 1, and the kernel kills the rest.

Invariants: a container has a folder in the state directory from before it is created until its record is removed; no
container without such a folder is ever named in a command.
"""

import asyncio
import contextlib
import os
import secrets
import shutil
import time
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

from infctl.domain.errors import StartFailed
from infctl.domain.ids import launch_id
from infctl_daemon.proc import drivers, kill, log_tail, procfs
from infctl_daemon.proc.container import UNKNOWN, Container, ContainerDriver, ExitStatus, SpawnRequest
from infctl_daemon.proc.oci_arguments import ContainerRequest, build_arguments, encode_env
from infctl_daemon.proc.oci_choice import choose_runtime
from infctl_daemon.proc.procfs import ProcessId
from infctl_daemon.proc.session import SessionContainer, SessionDriver

RUNTIMES = ("podman", "docker")
MARK = "INFCTL_CONTAINER"  # in the environment of a container and of the command that runs it
POLL_SECONDS = 0.05
COMMAND_DEADLINE = 60.0
START_DEADLINE = 300.0
EXIT_DEADLINE = 10.0  # for `run` to clean up after its container
_NOBODY = ProcessId(-1, 0)
_SIGNAL_BASE = 128


def read_last_line(path: Path) -> str:
    lines = log_tail.tail(path, 5).text.decode(errors="replace").splitlines()
    # Docker ends an error with a pointer to its help
    return next((line.strip()[-400:] for line in reversed(lines) if line.strip() and "--help'" not in line), "")


class OciContainer(SessionContainer):
    """`client` is the `run` command, or None if an earlier daemon started it."""

    def __init__(self, runtime: OciRuntime, folder: Path, main: ProcessId, client: Container | None) -> None:
        super().__init__(main, None)
        self._runtime = runtime
        self._folder = folder
        self._client = client

    @property
    def name(self) -> str:
        return f"{self._folder.parent.name}:{self._folder.name}"

    async def status(self) -> ExitStatus:
        if self._client is None:
            return UNKNOWN
        code = (await read_exit_status(self._client)).code
        if code is not None and code > _SIGNAL_BASE:
            return ExitStatus(signal=code - _SIGNAL_BASE)
        return ExitStatus(code=code)

    async def remove(self) -> bool:
        return await self._runtime.remove(self._folder)


class OciRuntime:
    """`choice` is one of `RUNTIMES`, or "auto"."""

    def __init__(self, choice: str, state_dir: Path, driver: ContainerDriver) -> None:
        self._candidates = RUNTIMES if choice == "auto" else (choice,)
        self._root = state_dir / "containers"
        self._mark = drivers.mark_of(state_dir)
        # The daemon's unit forbids mounts and namespaces, so each command needs a unit of its own.
        self._driver = driver if driver.kind == "systemd" else SessionDriver()
        self._abandoned: set[Path] = set()

    def find_program(self) -> str:
        """Return "podman" or "docker". Raises StartFailed."""
        if installed := list(filter(shutil.which, self._candidates)):
            return installed[0] if len(installed) == 1 else choose_runtime()
        message = f"spec.image needs {' or '.join(self._candidates)}, which is not installed on this node"
        raise StartFailed(message, reason="ImageUnavailable")

    def _name(self, launch: str) -> str:
        return f"infctl-{launch}.{self._mark}"

    def folder_of(self, launch: str) -> Path:
        return self._root / self.find_program() / self._name(launch)

    async def _spawn(self, launch: str, argv: Sequence[str], log: Path, out: Path | None, mark: str = "") -> Container:
        """Start a command of the runtime. It has the daemon's environment, for its configuration and credentials."""
        env = {name: value for name, value in os.environ.items() if name not in ("NOTIFY_SOCKET", "INVOCATION_ID")}
        if out is not None:
            argv = ["/bin/sh", "-c", 'exec "$@" >"$0"', str(out), *argv]
        return await self._driver.start(SpawnRequest(launch, argv, env | {MARK: mark}, log, Path("/")))

    async def call(
        self,
        argv: Sequence[str],
        deadline: float = COMMAND_DEADLINE,
        has_advanced: Callable[[int, str], bool] = lambda pid, line: False,
    ) -> bytes:
        """Return a command's output. Its deadline begins again whenever it `has_advanced`. Raises StartFailed."""
        name = launch_id("command", secrets.token_bytes(5))
        out = self._root / "commands" / f"{name}.out"
        log = out.with_suffix(".log")
        client = None
        try:
            client = await self._spawn(name, argv, log, out)
            advanced_at = time.monotonic()
            while procfs.is_alive(client.main):
                if has_advanced(client.main.pid, read_last_line(out) or read_last_line(log)):
                    advanced_at = time.monotonic()
                if time.monotonic() - advanced_at > deadline:
                    raise StartFailed(f"{argv[0]} {argv[1]} made no progress for {deadline:g} s")
                await asyncio.sleep(POLL_SECONDS)
            status = await read_exit_status(client)
            if status.code != 0:
                raise StartFailed(read_last_line(log) or f"{argv[0]} {argv[1]} ended with {status.text}")
            return out.read_bytes()
        except OSError as error:
            raise StartFailed(f"cannot run {argv[0]}: {error}") from None
        finally:
            if client is not None:
                if procfs.is_alive(client.main):
                    kill.kill_recorded(client.main, frozenset())
                    await read_exit_status(client)
                await client.remove()
            out.unlink(missing_ok=True)
            log.unlink(missing_ok=True)

    async def run(self, launch: str, request: ContainerRequest, log: Path, out: Path | None = None) -> Container:
        """Start the `run` command and return it. The caller must `remove` the launch's folder, also if this raises."""
        folder = self.folder_of(launch)
        runtime = folder.parent.name
        if folder.exists():  # a member may start its part of a launch again
            await self.remove(folder)
        folder.mkdir(mode=0o700, parents=True)
        (folder / "env").write_bytes(encode_env({**request.env, MARK: folder.name}))
        argv = [runtime, "run", f"--name={folder.name}", f"--env-file={folder / 'env'}"]
        return await self._spawn(launch, [*argv, *build_arguments(runtime, request)], log, out, folder.name)

    async def start(self, launch: str, request: ContainerRequest, log: Path) -> Container:
        """Start an engine. Raises StartFailed or OSError, and leaves nothing behind then."""
        folder = self.folder_of(launch)
        deadline = time.monotonic() + START_DEADLINE
        try:
            client = await self.run(launch, request, log)
            while (main := await asyncio.to_thread(_find_main, folder.name)) is None:
                if not procfs.is_alive(client.main):
                    raise StartFailed(f"the container did not start: {read_last_line(log)}")
                if time.monotonic() > deadline:
                    message = f"the container's processes cannot be seen after {START_DEADLINE:g} s"
                    raise StartFailed(f"{message}; the runtime must run on this host", reason="RanksUnseen")
                await asyncio.sleep(POLL_SECONDS)
        except BaseException:
            await self.remove(folder)
            raise
        return OciContainer(self, folder, main, client)

    def find(self, launch: str, main: ProcessId) -> Container | None:
        """Return the container that an earlier daemon started for the launch, with whichever runtime."""
        folder = next(self._root.glob(f"*/{self._name(launch)}"), None)
        return OciContainer(self, folder, main, None) if folder else None

    async def remove(self, folder: Path) -> bool:
        """Kill a container and remove its record. If that fails, return False; `sweep` then tries again."""
        self._abandoned.add(folder)
        deadline = time.monotonic() + EXIT_DEADLINE
        # `run` may still be creating the container. Killing it instead could leave half of one.
        while processes := await asyncio.to_thread(procfs.find_by_env, MARK, folder.name):
            is_late = time.monotonic() > deadline
            if targets := frozenset(process for process in processes if is_late or procfs.is_init(process.pid)):
                await asyncio.to_thread(kill.kill_recorded, _NOBODY, targets)
            if is_late:
                break
            await asyncio.sleep(POLL_SECONDS)
        if not await self._remove_record(folder):
            return False
        if not await self._remove_unit(folder.stem.removeprefix("infctl-")):
            return False
        shutil.rmtree(folder, ignore_errors=True)
        self._abandoned.discard(folder)
        return True

    async def _remove_record(self, folder: Path) -> bool:
        for _ in range(2):
            try:
                await self.call([folder.parent.name, "rm", "--force", "--volumes", folder.name])
                return True
            except StartFailed as error:
                if "could not be stopped" not in error.message:  # podman says that once if its conmon was killed
                    return "no such container" in error.message.lower()
        return False

    async def _remove_unit(self, launch: str) -> bool:
        """Remove the systemd unit of a `run` command, if it has one. podman's helpers outlive the command a little."""
        deadline = time.monotonic() + EXIT_DEADLINE
        with contextlib.suppress(StartFailed):
            unit = await self._driver.find(self._driver.name_of(launch), _NOBODY)
            while time.monotonic() < deadline:
                if unit is None or await unit.remove():
                    return True
                await asyncio.sleep(POLL_SECONDS)
        return False

    def abandon_all_but(self, launches: Collection[str]) -> None:
        """Leave to `sweep` what earlier daemons started for other launches, or for checks."""
        shutil.rmtree(self._root / "commands", ignore_errors=True)
        names = set(map(self._name, launches))
        self._abandoned = {folder for folder in self._root.glob(f"*/{self._name('*')}") if folder.name not in names}

    async def sweep(self) -> None:
        for folder in list(self._abandoned):
            if folder in self._abandoned:
                await self.remove(folder)


async def read_exit_status(client: Container) -> ExitStatus:
    """Return the status of a command that is exiting. It can be reaped only once its last thread is gone."""
    deadline = time.monotonic() + EXIT_DEADLINE
    while (status := await client.status()) == UNKNOWN and time.monotonic() < deadline:  # noqa: ASYNC110
        await asyncio.sleep(POLL_SECONDS)
    return status


def list_processes(name: str) -> list[procfs.Stat]:
    """Return the living processes of the named container, without its pid 1. Blocking."""
    for process in procfs.find_by_env(MARK, name):
        if procfs.is_init(process.pid):
            members = procfs.members(procfs.snapshot(), process)
            return [member for member in members if member.ident != process and member.state not in ("Z", "X")]
    return []


def _find_main(name: str) -> ProcessId | None:
    children = [process.ident for process in list_processes(name) if procfs.is_init(process.ppid)]
    return min(children, key=lambda child: child.start, default=None)
