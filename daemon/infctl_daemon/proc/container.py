"""The interface of a container, which groups one launch's processes: a systemd unit, a cgroup or a session.

Invariants for all kinds: the processes survive any exit of the daemon; a later daemon can find the container by its
name; no process outside it is ever signalled.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal, Protocol

from infctl_daemon.proc.engine_user import EngineUser
from infctl_daemon.proc.procfs import ProcessId

Kind = Literal["systemd", "cgroup", "session"]


@dataclass(frozen=True, slots=True)
class ResourceLimits:
    """Limits for one launch; 0 means unlimited or the system default. `cpu_weight` is 1…10000."""

    memory_bytes: int = 0
    cpu_weight: int = 0
    processes: int = 0

    @property
    def controllers(self) -> frozenset[str]:
        """The cgroup controllers needed to enforce these limits."""
        limits = {"memory": self.memory_bytes, "cpu": self.cpu_weight, "pids": self.processes}
        return frozenset(name for name, value in limits.items() if value)


@dataclass(frozen=True, slots=True)
class SpawnRequest:
    """What to start: `log` gets stdout and stderr; `env` is the whole environment."""

    launch: str
    argv: Sequence[str]
    env: Mapping[str, str]
    log: Path
    cwd: Path = field(default_factory=Path.cwd)
    limits: ResourceLimits = ResourceLimits()
    user: EngineUser | None = None


@dataclass(frozen=True, slots=True)
class ExitStatus:
    """A main process's exit `code` (0…255) or `signal`; both are None if unknown."""

    code: int | None = None
    signal: int | None = None

    @classmethod
    def of(cls, returncode: int | None) -> ExitStatus:
        """Convert a subprocess return code."""
        if returncode is None:
            return UNKNOWN
        return cls(signal=-returncode) if returncode < 0 else cls(code=returncode)

    @property
    def returncode(self) -> int | None:
        """The exit code, or minus the signal."""
        return self.code if self.signal is None else -self.signal

    @property
    def text(self) -> str:
        """A description, or "" if unknown."""
        if self.signal is not None:
            return f"signal {self.signal}"
        return "" if self.code is None else f"exit code {self.code}"


UNKNOWN = ExitStatus()


class Container(Protocol):
    """The processes of one launch. Synchronous methods take microseconds."""

    @property
    def kind(self) -> Kind: ...

    @property
    def name(self) -> str:
        """`<kind>:<unit, path or session id>`, for the state file and `drivers.find`."""

    @property
    def main(self) -> ProcessId: ...

    def pids(self) -> frozenset[int] | None:
        """Return the current processes, or None if that needs a scan of /proc."""

    def kill(self) -> bool:
        """Kill all processes atomically. Return False if the caller must signal each one."""

    def oom_kills(self) -> int:
        """Return the number of known OOM kills."""

    def status_now(self) -> ExitStatus:
        """Return the main process's exit status, if it is known without waiting."""

    async def status(self) -> ExitStatus:
        """Return the main process's exit status. systemd retains it while the daemon is down."""

    async def remove(self) -> bool:
        """Remove the container. Return False if it is not empty or systemd does not respond."""


class ContainerDriver(Protocol):
    """Starts containers of one kind and finds those that an earlier daemon started."""

    @property
    def kind(self) -> Kind: ...

    def refuses(self, limits: ResourceLimits) -> str:
        """Return why these limits cannot be enforced, or ""."""

    def name_of(self, launch: str) -> str:
        """Return the name the launch's container will have, or "" if that depends on its start."""

    async def start(self, request: SpawnRequest) -> Container:
        """Start the main process. Raises StartFailed or OSError, and leaves nothing behind then."""

    async def find(self, name: str, main: ProcessId) -> Container | None:
        """Return the named container, if it still exists."""

    async def names(self) -> list[str]:
        """List the containers of this daemon and its previous runs."""
