"""Runs this host's etcd member, takes it into the cluster, and upgrades it.

Invariants: a new member is a learner until it has caught up, so that it never costs the quorum; data is set aside, and
stays as a snapshot.
"""

import asyncio
import contextlib
import os
import shutil
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import aclosing
from functools import cache
from pathlib import Path
from urllib.parse import urlsplit

from infctl.adapters.etcd.admin import EtcdMember
from infctl.adapters.etcd_binary import EtcdBinary, find_current_etcd, find_etcd, parse_version
from infctl.adapters.etcd_release import PROGRAM_NAMES, Version, format_version
from infctl.client.hosts import units
from infctl.client.hosts.registry import Registry, peer_url
from infctl.client.hosts.state import ETCD_PORT, FOLDER, HostState
from infctl.config.host_address import in_url
from infctl.domain.errors import (
    ConfigError,
    Conflict,
    DeadlineExceeded,
    InfctlError,
    NodeUnreachable,
    NotFound,
    StartFailed,
    StoreError,
    StoreUnavailable,
)

UNIT = "etcd"
DATA = Path("/var/lib/etcd/infctl")
PROGRAMS = Path("/usr/local/lib/infctl")
STEP_SECONDS = 120.0  # for a learner to copy a full database of 2 GB at 20 MB/s
_PREVIOUS = "previous"  # in PROGRAMS, during an upgrade
_FEWEST_TO_SPARE_ONE = 3

_choose_etcd = cache(find_current_etcd)  # so that one command does not wait for an unreachable upstream at every step


async def retry[T](what: str, attempt: Callable[[], Awaitable[T]], hint: str = "see journalctl -u etcd") -> T:
    """Raises DeadlineExceeded."""
    deadline = time.monotonic() + STEP_SECONDS
    while True:
        try:
            return await attempt()
        except (StoreError, NodeUnreachable) as error:
            if time.monotonic() > deadline:
                raise DeadlineExceeded(f"cannot {what}: {error.message}", hint=hint) from None
        await asyncio.sleep(0.5)


def find_programs(cluster_version: str = "") -> EtcdBinary:
    """Return the etcd that this host uses, or will use in a cluster of that version. Raises InfctlError."""
    if (PROGRAMS / "etcd").exists():
        return _check_tools(find_etcd(PROGRAMS / "etcd"))
    return _check_tools(_choose_etcd(_parse(cluster_version) if cluster_version else None))


def _parse(version: str) -> Version:
    return parse_version(f"etcd Version: {version}")


def _check_tools(binary: EtcdBinary) -> EtcdBinary:
    for tool in ("etcdctl", "etcdutl") if binary.version >= (3, 6, 0) else ("etcdctl",):
        if not binary.path.with_name(tool).exists():
            raise NotFound(f"snapshots need {tool} beside {binary.path}", hint="apt-get install etcd-client")
    return binary


def _place_programs(folder: Path) -> None:
    """Link programs that a package keeps current. Copy others, because etcd's user may not reach them."""
    PROGRAMS.mkdir(parents=True, exist_ok=True)
    PROGRAMS.chmod(0o755)
    for name in PROGRAM_NAMES:  # etcd is the last: it shows that all are there
        source = (folder / name).resolve()
        if source.exists() and source != (PROGRAMS / name).resolve():
            temporary = PROGRAMS / f".{name}"
            temporary.unlink(missing_ok=True)
            if source.is_relative_to("/usr"):
                temporary.symlink_to(source)
            else:
                shutil.copy(source, temporary)
            temporary.replace(PROGRAMS / name)


async def install(cluster_version: str = "") -> None:
    _place_programs(find_programs(cluster_version).path.parent)
    await units.run("systemd-sysusers", "--inline", "u etcd")
    shutil.chown(FOLDER / "etcd.key", "etcd")


async def start(state: HostState, others: Mapping[str, str]) -> None:
    """`others` has their peer URLs by name. Without any, an empty member founds a cluster."""
    client_url = f"https://{in_url(state.address)}:{ETCD_PORT}"
    own_url = peer_url(state.address)
    members = ",".join(f"{name}={url}" for name, url in {**others, state.name: own_url}.items())
    argv = [str(PROGRAMS / "etcd"), "--name", state.name, "--data-dir", str(DATA), "--initial-cluster", members]
    argv += ["--initial-cluster-state", "existing" if others else "new"]
    argv += ["--listen-client-urls", client_url, "--advertise-client-urls", client_url]
    argv += ["--listen-peer-urls", own_url, "--initial-advertise-peer-urls", own_url, "--peer-cert-allowed-cn", "etcd"]
    for prefix in ("--", "--peer-"):
        argv += [f"{prefix}client-cert-auth", f"{prefix}trusted-ca-file", f"{FOLDER}/ca.pem"]
        argv += [f"{prefix}cert-file", f"{FOLDER}/etcd.pem", f"{prefix}key-file", f"{FOLDER}/etcd.key"]
    argv += ["--auto-compaction-retention", "5m", "--logger", "zap", "--log-level", "warn"]
    if find_programs().version >= (3, 5, 0):
        argv += ["--backend-bbolt-freelist-type", "array"]
    # A founder that has lost its data must not begin an empty cluster without roles at the same address.
    guard = [f"ExecStartPre=test -d {DATA}/member"] if has_data() else []
    settings = ("User=etcd", "StateDirectory=etcd", "StateDirectoryMode=0700", "Environment=NO_PROXY=*")
    await units.write_unit(UNIT, "etcd", argv, *settings, *guard)
    await units.run("systemctl", "start", UNIT)


def has_data() -> bool:
    return (DATA / "member/wal").exists()


async def stop() -> None:
    if units.path_of(UNIT).exists():
        await units.run("systemctl", "disable", "--now", UNIT)


def set_data_aside() -> None:
    with contextlib.suppress(FileNotFoundError):
        DATA.rename(f"{DATA}.old-{time.time_ns()}")


async def join(state: HostState, voters: list[str]) -> None:
    """Become a voting member of the cluster of these hosts, unless this host is one. Raises InfctlError."""
    url = peer_url(state.address)
    async with aclosing(Registry(state.cluster.name, voters)) as registry:

        async def add() -> tuple[EtcdMember, dict[str, str]]:
            await registry.store.get(registry.keys.format)  # so that the list is current
            members = await registry.admin.members()
            own = next((member for member in members if url in member.peer_urls), None)
            if own is None:
                await stop()
                set_data_aside()
                await registry.admin.add_learner(url)
            elif own.name and not has_data():
                await registry.admin.remove_member(own.id)
            else:
                return own, {other.name or f"{other.id:x}": other.peer_urls[0] for other in members if other != own}
            raise StoreUnavailable("the members have just changed")

        hint = "etcd takes one at a time, and none while a member is down: see infctl cluster status and infctl delete"
        own, others = await retry("add an etcd member", add, hint)
        try:
            await start(state, others)
            await retry("promote the etcd member", lambda: _promote(state, others, own.id))
        except BaseException:
            with contextlib.suppress(StoreError):  # otherwise the control hosts remove the learner
                if await _is_learner(registry, own.id):
                    await registry.admin.remove_member(own.id)
                    await stop()
            raise


async def _is_learner(registry: Registry, member_id: int) -> bool:
    return not any(member.id == member_id and not member.learner for member in await registry.admin.members())


async def _promote(state: HostState, others: Mapping[str, str], member_id: int) -> None:
    """Ask the leader itself: with roles on, a follower cannot pass the request on (etcd-io/etcd issue 20757)."""
    failure: StoreError = StoreUnavailable("etcd has no leader")
    for url in others.values():
        async with aclosing(Registry(state.cluster.name, [urlsplit(url).hostname or ""])) as registry:
            try:
                status = await registry.store.status()
                if status.leader == status.member_id and await _is_learner(registry, member_id):
                    return await registry.admin.promote(member_id)
                if not await _is_learner(registry, member_id):
                    return None
            except StoreError as error:
                failure = error
    raise failure


async def upgrade(state: HostState, on_progress: Callable[[str], None]) -> None:
    """Bring this host's etcd to a later patch release, if there is one. Raises InfctlError or OSError."""
    if not state.is_control:
        return
    running = await _read_served_version(state, state.address)
    binary = await asyncio.to_thread(_find_upgrade, running)
    if binary.version <= running:
        return
    old = format_version(running)
    async with aclosing(Registry(state.cluster.name, [state.address])) as registry:
        members = await registry.admin.members()
    voters = [urlsplit(member.peer_urls[0]).hostname or "" for member in members if not member.learner]
    if len(voters) < _FEWEST_TO_SPARE_ONE:
        _place_programs(binary.path.parent)
        return on_progress(
            f"etcd {binary.version_text} is installed, but {old} still runs, because the cluster cannot spare a member;"
            " run systemctl restart etcd when it may be without etcd for some seconds"
        )
    await _check_others_keep_quorum(state, voters)
    on_progress(f"upgrading etcd from {old} to {binary.version_text}")
    _keep_programs(running)
    try:
        _place_programs(binary.path.parent)
        await _restart(state)
    except BaseException as error:
        for program in (PROGRAMS / _PREVIOUS).iterdir():
            program.replace(PROGRAMS / program.name)
        on_progress("going back to the previous etcd")
        await _restart(state)
        if isinstance(error, InfctlError):
            message = f"etcd {binary.version_text} did not become healthy, and was taken back: {error.message}"
            raise StartFailed(message, hint="see journalctl -u etcd") from None
        raise
    finally:
        shutil.rmtree(PROGRAMS / _PREVIOUS)


def _find_upgrade(running: Version) -> EtcdBinary:
    """The installed etcd may itself be later than the running one, for example after its package was updated."""
    installed = find_programs()
    found = _check_tools(find_current_etcd(running, installed=installed))
    for binary in (found, installed):
        if binary.version[:2] != running[:2]:
            raise ConfigError(
                f"{binary.path} is etcd {binary.version_text}, and this host runs {format_version(running)}",
                hint="infctl changes only the patch release; for another minor version, see docs/operate/etcd.md",
            )
    return max(installed, found, key=lambda binary: binary.version)


async def _read_served_version(state: HostState, address: str) -> Version:
    """Raise StoreError unless this member is in touch with a quorum and has caught up."""
    async with aclosing(Registry(state.cluster.name, [address])) as registry:
        await registry.store.get(registry.keys.format)
        return _parse((await registry.store.status()).version)


async def _check_others_keep_quorum(state: HostState, voters: list[str]) -> None:
    others = [address for address in voters if address != state.address]
    answers = await asyncio.gather(*(_read_served_version(state, other) for other in others), return_exceptions=True)
    down = [other for other, answer in zip(others, answers, strict=True) if isinstance(answer, BaseException)]
    if len(others) - len(down) <= len(voters) // 2:
        raise Conflict(
            f"restarting this etcd would cost the quorum, because that of {', '.join(down)} is down",
            hint="bring it back (see infctl cluster status), and run the command again",
        )


def _keep_programs(running: Version) -> None:
    """After an upgrade that was interrupted before its restart, those that it has kept are the ones that run."""
    if find_programs().version == running:
        shutil.rmtree(PROGRAMS / _PREVIOUS, ignore_errors=True)
    (PROGRAMS / _PREVIOUS).mkdir(exist_ok=True)
    for name in PROGRAM_NAMES:
        with contextlib.suppress(FileExistsError, FileNotFoundError):
            os.link(PROGRAMS / name, PROGRAMS / _PREVIOUS / name, follow_symlinks=False)


async def _restart(state: HostState) -> None:
    await units.run("systemctl", "restart", UNIT)
    await retry("reach the restarted etcd", lambda: _read_served_version(state, state.address))
