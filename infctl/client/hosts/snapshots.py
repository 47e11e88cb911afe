"""Takes and restores etcd's snapshots. They hold prompts and engine keys, so only root can read them.

Invariants: scheduled snapshots are numbered and deleted in that order, so a wrong clock never decides which ones stay;
their folder is a whole backup, because it also has the cluster's CA and tokens.
"""

import asyncio
import hashlib
import json
import mmap
import re
import shutil
import time
from collections.abc import Callable
from contextlib import aclosing
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from infctl.client.hosts import certificates, etcd_member, preflight, services, units
from infctl.client.hosts.etcd_member import DATA, PROGRAMS
from infctl.client.hosts.registry import Registry, peer_url
from infctl.client.hosts.state import ETCD_PORT, FOLDER, STATE_FILE, HostState
from infctl.client.hosts.tokens import digest_ca
from infctl.client.ops.controller import set_paused
from infctl.config.host_address import in_url
from infctl.config.replace_file import replace_file
from infctl.domain.errors import ConfigError, InfctlError, NodeUnreachable, StoreUnavailable

SNAPSHOTS = Path("/var/lib/infctl/snapshots")
ACCESS_FILE = FOLDER / "access.json"  # the agent's copy of `Registry.export_access`
SECRETS = SNAPSHOTS / FOLDER.name  # laid out as FOLDER, so that a copy of that folder can take its place
SHARED_FILES = ("ca.pem", "ca.key", "tokens", "operator.token", "viewer.token")
FIRST_KEY = "api.key"  # only the first host has it
SCHEDULED = "scheduled"
MAX_SCHEDULED = 5
_SCHEDULED_NAME = re.compile(rf"{SCHEDULED}-\d{{8}}T\d{{6}}Z(?:-(\d+))?\.db")  # 0.4.0 wrote no number
_STAMP = re.compile(r"-(\d{8}T\d{6}Z)")
_DATABASE = "member/snap/db"
_DIGEST_BYTES = 32  # etcd appends the SHA-256


def last_taken_at() -> float:
    """Return the time of the newest snapshot that is not dated in the future, or 0."""
    times = (file.stat().st_mtime for file in SNAPSHOTS.glob("*.db"))
    return max((taken_at for taken_at in times if taken_at <= time.time()), default=0.0)


def _list_scheduled() -> list[tuple[int, Path]]:
    """Return the scheduled snapshots with their numbers, oldest first."""
    matches = (_SCHEDULED_NAME.fullmatch(path.name) for path in SNAPSHOTS.iterdir())
    return sorted((int(match[1] or 0), SNAPSHOTS / match[0]) for match in matches if match)


def _make_stamp() -> str:
    return time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())


def find_newest(folder: Path) -> Path:
    """Go by the names, since a copy may have lost the files' times. One dated in the future comes last.

    Raises ConfigError.
    """
    stamps = {path: match[1] for path in folder.glob("*.db") if (match := _STAMP.search(path.name))}
    if not stamps:
        raise ConfigError(f"{folder} has no snapshot", hint=f"name a snapshot, or a copy of {SNAPSHOTS}")
    now = _make_stamp()
    return max(stamps, key=lambda path: (stamps[path] <= now, stamps[path], path.name))


def _choose_path(label: str) -> Path:
    name = f"{label}-{_make_stamp()}"
    if label == SCHEDULED:
        last_number = max((number for number, _ in _list_scheduled()), default=0)
        name += f"-{last_number + 1}"
    return SNAPSHOTS / f"{name}.db"


def prune() -> None:
    """Delete all but the last scheduled snapshots. Raises OSError."""
    for _, path in _list_scheduled()[:-MAX_SCHEDULED]:
        path.unlink()


async def take(state: HostState, label: str) -> Path:
    """Raises InfctlError or OSError."""
    SNAPSHOTS.mkdir(mode=0o700, parents=True, exist_ok=True)
    if shutil.disk_usage(SNAPSHOTS).free < 2 * (DATA / _DATABASE).stat().st_size:
        raise ConfigError(f"a snapshot would fill {SNAPSHOTS}", hint="make room there")
    async with aclosing(Registry(state.cluster.name, [state.address])) as registry:
        ca_digest = await registry.store.get(registry.keys.ca_digest)  # fails on a cut-off member, whose data is old
    if ca_digest is None and label == SCHEDULED:  # empty snapshots would replace the good ones
        raise StoreUnavailable("etcd has been emptied; the old snapshots stay", hint="run infctl cluster restore FILE")
    path = _choose_path(label)
    unverified = SNAPSHOTS / f".{label}"
    flags = [f"--cacert={FOLDER}/ca.pem", f"--cert={FOLDER}/control.pem", f"--key={FOLDER}/control.key"]
    flags.append(f"--endpoints=https://{in_url(state.address)}:{ETCD_PORT}")
    await _run_tool("etcdctl", *flags, "snapshot", "save", unverified)
    await asyncio.to_thread(verify, unverified)
    _copy_secrets()
    unverified.replace(path)
    return path


def _copy_secrets() -> None:
    SECRETS.mkdir(mode=0o700, exist_ok=True)
    for name in (*SHARED_FILES, FIRST_KEY, STATE_FILE):
        if (FOLDER / name).exists():
            replace_file(SECRETS / name, (FOLDER / name).read_text(), mode=0o600)


async def _run_tool(name: str, *arguments: str | Path) -> None:
    await units.run("env", "-i", PROGRAMS / name, *arguments)  # it refuses a flag whose ETCDCTL_ variable is set too


def verify(path: Path) -> None:
    """Raises ConfigError or OSError."""
    digest = hashlib.sha256()
    remaining = path.stat().st_size - _DIGEST_BYTES
    with open(path, "rb") as file:
        while remaining > 0 and (block := file.read(min(remaining, 2**20))):
            digest.update(block)
            remaining -= len(block)
        if file.read() != digest.digest():
            raise ConfigError(f"{path} is damaged, or is no etcd snapshot", hint=f"choose another from {SNAPSHOTS}")


def read_ca_digest(folder: Path = FOLDER) -> bytes:
    return digest_ca((folder / "ca.pem").read_text()).hex().encode()


def check_cluster(path: Path, folder: Path = FOLDER) -> None:
    """`init` has stored the CA's digest, and etcd's file holds values as they are."""
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        if content.find(read_ca_digest(folder)) < 0:
            raise ConfigError(f"{path} is a snapshot of another cluster", hint=f"choose another from {SNAPSHOTS}")


async def restore(state: HostState, snapshot: Path | None, on_progress: Callable[[str], None], *, force: bool) -> None:
    """Make this host the only member, with a snapshot or its own data. The others join it. Raises InfctlError."""
    _check_own_address(state)
    if snapshot:
        verify(snapshot)
        check_cluster(snapshot)
    elif not (DATA / _DATABASE).exists():
        raise ConfigError("this host has no etcd data", hint=f"name a snapshot, for example from {SNAPSHOTS}")
    is_new_machine = not units.path_of(units.AGENT).exists()
    if is_new_machine:  # its copy may be older than the snapshot
        ACCESS_FILE.unlink(missing_ok=True)
    access = json.loads(ACCESS_FILE.read_bytes()) if ACCESS_FILE.exists() else None
    FOLDER.chmod(0o755)  # a copy may have lost its modes
    for path in filter(Path.exists, [*preflight.list_files(state), FOLDER / STATE_FILE]):
        path.chmod(0o644 if path.suffix == ".pem" else 0o600)
    restored = await prepare_data(state, snapshot)
    state.unfinished = "restore"
    state.must_rejoin = False
    state.save()
    on_progress("stopping etcd on all control hosts; engines and gateways keep serving")
    await etcd_member.stop()
    if access is None:
        await services.install(state, None, on_progress, force=force)
        units.write_context(state, make_current=True)
    await units.run("systemctl", "start", units.AGENT)  # which tells the others
    hint = "run systemctl stop etcd there, and this command again"
    await etcd_member.retry("stop the other members", lambda: _check_stopped(state.other_controls), hint)
    async with aclosing(Registry(state.cluster.name, [state.address])) as registry:
        await start_restored(registry, state, restored, snapshot)
        if access is None:
            on_progress("hosts, users, tokens and API keys are as in the snapshot")
            await etcd_member.retry("register this host", lambda: registry.register(state.identity))
        else:
            await etcd_member.retry("restore the hosts' access", lambda: registry.import_access(access))
    await units.restart_daemons(state)
    state.unfinished = ""
    state.save()
    on_progress(f"restored; the old data is beside {DATA}, and the other control hosts join by themselves")


def _check_own_address(state: HostState) -> None:
    try:
        preflight.check_port(state.address, 0)
    except ConfigError as error:
        hint = f"on a new host, move {FOLDER} into the snapshot's folder, and run the command again"
        raise ConfigError(error.message, hint=hint) from None


async def prepare_data(state: HostState, snapshot: Path | None) -> Path:
    """Return a data folder in which this host is the only member. The caller saves `state`. Raises InfctlError."""
    certificates.sign_own(state)
    await etcd_member.install()
    restored_at = max(time.time(), state.cluster.restored_at + 1)
    restored = await _build_data(state, snapshot, restored_at)
    state.cluster = replace(state.cluster, restored_at=restored_at)
    return restored


async def start_restored(registry: Registry, state: HostState, restored: Path, snapshot: Path | None) -> None:
    """Start the stopped etcd on the result of `prepare_data`. Raises InfctlError."""
    etcd_member.set_data_aside()
    restored.rename(DATA)
    await etcd_member.start(state, {})
    if snapshot:
        pause = partial(set_paused, registry.store, registry.keys, paused=True, reason=f"restored {snapshot.name}")
        await etcd_member.retry("start etcd", pause)


async def _build_data(state: HostState, snapshot: Path | None, restored_at: float) -> Path:
    """The token gives the cluster a new id, so that no old member can talk to it."""
    folder = DATA.with_suffix(".new")
    shutil.rmtree(folder, ignore_errors=True)
    url = peer_url(state.address)
    flags = [f"--name={state.name}", f"--data-dir={folder}", f"--initial-cluster={state.name}={url}"]
    flags += [f"--initial-advertise-peer-urls={url}", f"--initial-cluster-token={restored_at}", "--skip-hash-check"]
    tool = "etcdutl" if (PROGRAMS / "etcdutl").exists() else "etcdctl"
    if snapshot is None:
        await units.run("systemctl", "stop", etcd_member.UNIT)
    try:
        await _run_tool(tool, "snapshot", "restore", snapshot or DATA / _DATABASE, *flags)
    except InfctlError:
        await units.run("systemctl", "start", etcd_member.UNIT, check=False)
        raise
    await units.run("chown", "-R", "etcd:", folder)
    return folder


async def _check_stopped(addresses: list[str]) -> None:
    for address in addresses:
        if await preflight.is_open(address, ETCD_PORT):
            raise NodeUnreachable(f"etcd still runs on {address}")
