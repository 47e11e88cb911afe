"""Takes and restores etcd's snapshots. They hold engine keys and the settings' secrets, so only root can read them.

Invariants: scheduled snapshots are numbered and deleted in that order, so a wrong clock never decides which ones stay;
their folder is a whole backup, because it also has the cluster's CA, tokens and revocations; a snapshot holds no
request data, and the download from which it is made has no name, so not even a kill leaves that behind (ADR 45).
"""

import asyncio
import hashlib
import json
import mmap
import os
import re
import shutil
import tempfile
import time
from collections.abc import Callable, Collection
from contextlib import aclosing
from functools import partial
from pathlib import Path
from typing import IO

from msgspec.structs import replace

from infctl.adapters.etcd.database_file import DamagedDatabase, Database
from infctl.client.hosts import certificates, etcd_member, preflight, revocations, services, units
from infctl.client.hosts.etcd_member import DATA, PROGRAMS
from infctl.client.hosts.registry import Access, Registry, peer_url
from infctl.client.hosts.state import ETCD_PORT, FOLDER, STATE_FILE, HostState
from infctl.client.hosts.tokens import digest_ca
from infctl.client.ops.controller import set_paused
from infctl.config.replace_file import replace_file
from infctl.domain.errors import ConfigError, InfctlError, NodeUnreachable, StoreUnavailable
from infctl.store.codec import decode
from infctl.store.keys import Keys
from infctl.store.lost_history import record_loss
from infctl.store.records.access import Identity
from infctl.store.stamp import now_ms

SNAPSHOTS = Path("/var/lib/infctl/snapshots")
ACCESS_FILE = FOLDER / "access.json"  # the agent's copy of `Registry.export_access`
SECRETS = SNAPSHOTS / FOLDER.name  # laid out as FOLDER, so that a copy of that folder can take its place
SHARED_FILES = ("ca.pem", "ca.key", "tokens", "operator.token", "viewer.token")
FIRST_KEY = "api.key"  # only the first host has it
SCHEDULED = "scheduled"
MANUAL = "manual"
MAX_SCHEDULED = 5
_SCHEDULED_NAME = re.compile(rf"{SCHEDULED}-\d{{8}}T\d{{6}}Z(?:-(\d+))?\.db")  # 0.4.0 wrote no number
_STAMP = re.compile(r"-(\d{8}T\d{6}Z)")
_DATABASE = "member/snap/db"
_DIGEST_BYTES = 32  # etcd appends the SHA-256
_DOWNLOAD_SECONDS = 600.0  # for 2 GB on a slow disk
_RESTORED_DATA = ".new"  # the suffix of DATA while a restore builds it
_SET_ASIDE_SNAPSHOT = "snapshot.db"
_TOOL_CALLS = "Tool calls from before the restore count as unknown, unless the restored data has their outcome."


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
            hint = "run infctl cluster restore FILE"
            raise StoreUnavailable("etcd has been emptied; the old snapshots stay", hint=hint)
        path = _choose_path(label)
        with tempfile.TemporaryFile(dir=SNAPSHOTS) as download:
            await registry.store.download(download, timeout=_DOWNLOAD_SECONDS)
            if not await asyncio.to_thread(_has_digest, download):
                raise StoreUnavailable("etcd has sent a damaged snapshot", hint="see journalctl -u etcd")
            _copy_secrets()
            await _write_copy(download, path, registry.keys, label)
    return path


async def _write_copy(
    source: IO[bytes],
    path: Path,
    keys: Keys,
    label: str,
    dropped_keys: Collection[str] = (),
    dropped_users: Collection[str] = (),
) -> None:
    """Write a snapshot without request data, once etcd's tool has checked it. Raises InfctlError or OSError."""
    prefixes = (*keys.request_data, keys.all_tool_data)

    def drops_key(key: str) -> bool:
        return key.startswith(prefixes) or key in dropped_keys

    unverified = path.with_name(f".{label}")
    unverified.unlink(missing_ok=True)
    try:
        with open(unverified, "x+b", opener=partial(os.open, mode=0o600)) as target:
            await asyncio.to_thread(Database(source).copy, target, drops_key, dropped_users)
        await _run_tool("status", unverified)
        unverified.replace(path)
    except DamagedDatabase as error:
        raise ConfigError(f"etcd's database is damaged: {error}") from None
    finally:
        unverified.unlink(missing_ok=True)


def list_request_data() -> list[Path]:
    """Return what restores and earlier releases have left here with prompts in it. Raises OSError."""
    snapshots = [*SNAPSHOTS.glob(f"{SCHEDULED}-*.db"), *SNAPSHOTS.glob(f"{MANUAL}-*.db")]
    return [
        *(path for path in snapshots if _may_hold_request_data(path)),
        *DATA.parent.glob(f"{DATA.name}.old-*/member"),
        *DATA.parent.glob(DATA.name + _RESTORED_DATA),
        *SNAPSHOTS.glob(".*.part"),  # of etcdctl, with which 0.5.0 took them
        *SNAPSHOTS.glob(f".{MANUAL}"),
    ]


def _may_hold_request_data(snapshot: Path) -> bool:
    try:
        with open(snapshot, "rb") as file:
            return not Database(file).is_copy
    except DamagedDatabase:
        return True
    except FileNotFoundError:  # it has just been pruned
        return False


async def remove_request_data(state: HostState) -> None:
    """Replace each of `list_request_data` with a snapshot, or delete a temporary one. The host must be locked.

    Raises ConfigError after all others are done if one cannot be read, because it may be all that is left of its data.
    """
    keys = Keys(state.cluster.name)
    problems = []
    for path in list_request_data():
        try:
            await _remove_request_data(path, keys)
        except (InfctlError, OSError) as error:
            problems.append(f"{path} may hold prompts: {error}")
    if problems:
        raise ConfigError("; ".join(problems), hint="delete what you do not need")


async def _remove_request_data(path: Path, keys: Keys) -> None:
    if path.suffix == ".db":
        await asyncio.to_thread(verify, path)  # or the copy would get a valid digest
        old = path.stat()
        with open(path, "rb") as source:
            await _write_copy(source, path, keys, "copy")
        os.utime(path, (old.st_atime, old.st_mtime))  # the schedule goes by it
    elif path.is_dir():
        if path.name == "member" and (database := path.parent / _DATABASE).exists():
            with open(database, "rb") as source:
                await _write_copy(source, path.with_name(_SET_ASIDE_SNAPSHOT), keys, "copy")
        await asyncio.to_thread(shutil.rmtree, path)
    else:
        path.unlink()


def _copy_secrets() -> None:
    SECRETS.mkdir(mode=0o700, exist_ok=True)
    for name in (*SHARED_FILES, FIRST_KEY, STATE_FILE):
        if (FOLDER / name).exists():
            replace_file(SECRETS / name, (FOLDER / name).read_text(), mode=0o600)


async def _run_tool(command: str, *arguments: str | Path) -> None:
    """The tool refuses a flag whose ETCDCTL_ variable is set too."""
    tool = PROGRAMS / ("etcdutl" if (PROGRAMS / "etcdutl").exists() else "etcdctl")
    await units.run("env", "-i", tool, "snapshot", command, *arguments)


def verify(path: Path) -> None:
    """Raises ConfigError or OSError."""
    with open(path, "rb") as file:
        if not _has_digest(file):
            raise ConfigError(f"{path} is damaged, or is no etcd snapshot", hint=f"choose another from {SNAPSHOTS}")


def _has_digest(file: IO[bytes]) -> bool:
    digest = hashlib.sha256()
    remaining = file.seek(0, os.SEEK_END) - _DIGEST_BYTES
    file.seek(0)
    while remaining > 0 and (block := file.read(min(remaining, 2**20))):
        digest.update(block)
        remaining -= len(block)
    return file.read() == digest.digest()


def read_ca_digest(folder: Path = FOLDER) -> bytes:
    return digest_ca((folder / "ca.pem").read_text()).hex().encode()


def check_cluster(path: Path, folder: Path = FOLDER) -> None:
    """`init` has stored the CA's digest, and etcd's file holds values as they are."""
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        if content.find(read_ca_digest(folder)) < 0:
            raise ConfigError(f"{path} is a snapshot of another cluster", hint=f"choose another from {SNAPSHOTS}")


def _read_access() -> Access | None:
    """Return the hosts, people, tokens, API keys and settings that a restore keeps. None: it takes the snapshot's."""
    is_new_machine = not units.path_of(units.AGENT).exists()  # its copy may be older than the snapshot
    return json.loads(ACCESS_FILE.read_bytes()) if ACCESS_FILE.exists() and not is_new_machine else None


def describe_restore(state: HostState, snapshot: Path | None) -> list[str]:
    """Return what `restore` would destroy."""
    members = ", ".join(state.cluster.controls)
    if snapshot:
        losses = list_losses(keeps_access=_read_access() is not None)
        return [f"etcd's data on {members} is replaced with {snapshot}.", *losses]
    return [
        f"etcd's data on {members} is replaced with that of this host, {state.address}.",
        "Lost: every change that has not reached this host.",
        _TOOL_CALLS,
    ]


def list_losses(*, keeps_access: bool) -> list[str]:
    """Return what the restore of a snapshot destroys."""
    access = "hosts, people, tokens, API keys and settings"
    changed = "pools, groups, drains and events"
    survivors = f"the present {access}"
    if not keeps_access:
        changed += f", and to {access}"
        survivors = "the revocations that the backup or a host knows of"
    return [
        f"Lost: all changes since the snapshot to {changed}.",
        "Lost: all journals, stored responses, idempotency keys and tool results in etcd, whatever their age.",
        _TOOL_CALLS,
        f"Kept: running engines, and {survivors}.",
    ]


async def restore(state: HostState, snapshot: Path | None, on_progress: Callable[[str], None], *, force: bool) -> None:
    """Make this host the only member, with a snapshot or its own data. The others join it. Raises InfctlError."""
    _check_own_address(state)
    if snapshot:
        verify(snapshot)
        check_cluster(snapshot)
    elif not (DATA / _DATABASE).exists():
        raise ConfigError("this host has no etcd data", hint=f"name a snapshot, for example from {SNAPSHOTS}")
    if (access := _read_access()) is None:
        ACCESS_FILE.unlink(missing_ok=True)  # or a second run would use it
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
            valid = revocations.drop_revoked(registry.keys, access)
            await etcd_member.retry("restore the hosts' access", lambda: registry.import_access(valid))
    await units.restart_daemons(state)
    state.unfinished = ""
    state.save()
    on_progress(
        f"restored; the old data stays as a snapshot in {DATA}.old-*, and the other control hosts join by themselves"
    )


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
    if snapshot:
        revocations.import_from(snapshot.with_name(SECRETS.name))
    restored_at = max(time.time(), state.cluster.restored_at + 1)
    restored = await _build_data(state, snapshot, restored_at)
    state.cluster = replace(state.cluster, restored_at=restored_at)
    return restored


async def start_restored(registry: Registry, state: HostState, restored: Path, snapshot: Path | None) -> None:
    """Start the stopped etcd on the result of `prepare_data`. Raises InfctlError."""
    stopped_at_ms = now_ms()
    etcd_member.set_data_aside()
    restored.rename(DATA)
    await etcd_member.start(state, {})
    await etcd_member.retry("start etcd", partial(record_loss, registry.store, registry.keys, stopped_at_ms))
    if snapshot:
        pause = partial(set_paused, registry.store, registry.keys, paused=True, reason=f"restored {snapshot.name}")
        await etcd_member.retry("start etcd", pause)


async def _build_data(state: HostState, snapshot: Path | None, restored_at: float) -> Path:
    """The token gives the cluster a new id, so that no old member can talk to it."""
    folder = DATA.with_suffix(_RESTORED_DATA)
    shutil.rmtree(folder, ignore_errors=True)
    url = peer_url(state.address)
    flags = [f"--name={state.name}", f"--data-dir={folder}", f"--initial-cluster={state.name}={url}"]
    flags += [f"--initial-advertise-peer-urls={url}", f"--initial-cluster-token={restored_at}", "--skip-hash-check"]
    copy = DATA.with_suffix(".db")
    try:
        if snapshot:
            await _copy_for_restore(snapshot, copy, Keys(state.cluster.name))
        else:
            await units.run("systemctl", "stop", etcd_member.UNIT)
        await _run_tool("restore", copy if snapshot else DATA / _DATABASE, *flags)
    except InfctlError:
        shutil.rmtree(folder, ignore_errors=True)
        await units.run("systemctl", "start", etcd_member.UNIT, check=False)
        raise
    finally:
        copy.unlink(missing_ok=True)
    await units.run("chown", "-R", "etcd:", folder)
    return folder


async def _copy_for_restore(snapshot: Path, copy: Path, keys: Keys) -> None:
    """Leave out what is revoked, so that it is valid for no moment, and the request data of an earlier release."""
    copy.parent.mkdir(parents=True, exist_ok=True)
    with open(snapshot, "rb") as source:
        try:
            records = await asyncio.to_thread(Database(source).read, (keys.identities, keys.access))
        except DamagedDatabase as error:
            raise ConfigError(f"{snapshot} is damaged: {error}", hint=f"choose another from {SNAPSHOTS}") from None
        revoked = set(revocations.list_revoked(keys, records))
        identities = [decode(Identity, records[key]) for key in revoked if key.startswith(keys.identities)]
        users = {user for identity in identities for user in identity.etcd_users}
        await _write_copy(source, copy, keys, "copy", revoked, users)


async def _check_stopped(addresses: list[str]) -> None:
    for address in addresses:
        if await preflight.is_open(address, ETCD_PORT):
            raise NodeUnreachable(f"etcd still runs on {address}")
