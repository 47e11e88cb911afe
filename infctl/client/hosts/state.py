"""What a host or a laptop knows of its cluster, and what it exchanges with the control hosts."""

import asyncio
import contextlib
import fcntl
import hashlib
import os
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec

from infctl.config.host_address import in_url
from infctl.config.replace_file import replace_file
from infctl.config.security.people import People
from infctl.domain.errors import ConfigError, Conflict, NotFound, PermissionDenied
from infctl.store.records.access import CONTROL, HostReport, Identity
from infctl.store.records.settings import Settings

FOLDER = Path("/etc/infctl")
STATE_FILE = "cluster.json"
REVOCATIONS_FILE = "revocations"
ETCD_PORT = 2379
ETCD_PEER_PORT = 2380
JOIN_PORT = 8071
PEER_PORT = 8082
CLIENT_PORT = 8443
_LOCK = Path("/run/infctl-cluster.lock")
_LOCK_SECONDS = 180  # longer than the agent's slowest step, which is to join etcd again


class ClusterInfo(msgspec.Struct, frozen=True, kw_only=True):
    """Nothing here is secret. `controls` are addresses, and `restored_at` rises with every restore."""

    name: str
    controls: list[str]
    certificate_seconds: float
    snapshot_seconds: float
    gateway_names: list[str] = []
    restored_at: float = 0.0

    @property
    def endpoints(self) -> tuple[str, ...]:
        return tuple(f"{in_url(address)}:{ETCD_PORT}" for address in self.controls)

    def with_settings(self, settings: Settings) -> ClusterInfo:
        return msgspec.structs.replace(
            self,
            gateway_names=settings.gateway_names,
            certificate_seconds=settings.certificate_seconds,
            snapshot_seconds=settings.snapshot_seconds,
        )


class HostState(msgspec.Struct, kw_only=True):
    """`secret` proves who this is, also after its certificates have expired."""

    name: str
    kind: str
    secret: str
    cluster: ClusterInfo
    address: str = ""
    contexts_file: str = ""
    is_founder: bool = False
    must_rejoin: bool = False  # etcd was restored on another host
    unfinished: str = ""  # the command that has to be run again: init, join, restore or leave

    @property
    def is_control(self) -> bool:
        return self.kind == CONTROL

    @property
    def identity(self) -> Identity:
        return Identity(
            name=self.name, kind=self.kind, digest=digest_of(f"{self.name} {self.secret}"), address=self.address
        )

    @property
    def other_controls(self) -> list[str]:
        return [address for address in self.cluster.controls if address != self.address]

    def save(self, folder: Path = FOLDER) -> None:
        replace_file(folder / STATE_FILE, msgspec.json.encode(self).decode(), mode=0o600)


class Request(msgspec.Struct, frozen=True, kw_only=True):
    """`signing_requests` are PEM, by the certificate's name."""

    name: str
    kind: str
    secret: str
    address: str = ""
    token: str = ""
    signing_requests: dict[str, str] = {}
    report: HostReport | None = None
    revocations_digest: str = ""  # of a worker's list
    revocations: list[str] = []  # those that the control hosts lack


class Reply(msgspec.Struct, frozen=True, kw_only=True):
    """`settings` are those that the calling host should have, without what its role does not need."""

    cluster: ClusterInfo
    files: dict[str, str] = {}
    version: str = ""
    etcd_version: str = ""
    revocations: list[str] | None = None  # for a worker that has another list
    settings: Settings | None = None
    people: People | None = None  # only for a host


def digest_of(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def read_state(folder: Path = FOLDER) -> HostState | None:
    try:
        return msgspec.json.decode((folder / STATE_FILE).read_bytes(), type=HostState)
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        raise ConfigError(f"{folder / STATE_FILE}: {error}", hint="restore it from a backup") from None


def require_root() -> None:
    if os.geteuid():
        raise PermissionDenied("only root may do this", hint="use sudo")


def require_state(*, control: bool = False) -> HostState:
    require_root()
    state = read_state()
    if state is None or (control and not state.is_control):
        what = "no control host" if state else "in no cluster that infctl has set up"
        raise NotFound(f"this host is {what}", hint="see infctl cluster --help")
    return state


@contextlib.asynccontextmanager
async def lock_host() -> AsyncIterator[None]:
    """Keep the agent and the commands from changing the host at once. Raises PermissionDenied or Conflict."""
    require_root()
    with os.fdopen(os.open(_LOCK, os.O_RDWR | os.O_CREAT, 0o600)) as lock:
        for _ in range(_LOCK_SECONDS * 10):
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            await asyncio.sleep(0.1)
        else:
            raise Conflict("another infctl cluster command is running here", hint="wait for it")
        yield
