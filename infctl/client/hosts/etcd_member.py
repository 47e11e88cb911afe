"""Runs this host's etcd member, and takes it into the cluster.

Invariants: a new member is a learner until it has caught up, so that it never costs the quorum; data is set aside, and
never deleted.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import aclosing
from pathlib import Path
from typing import TypeVar
from urllib.parse import urlsplit

from infctl.adapters.etcd.admin import EtcdMember
from infctl.adapters.etcd_binary import EtcdBinary, find_etcd
from infctl.client.hosts import units
from infctl.client.hosts.registry import Registry, peer_url
from infctl.client.hosts.state import ETCD_PORT, FOLDER, HostState
from infctl.config.host_address import in_url
from infctl.domain.errors import DeadlineExceeded, NodeUnreachable, NotFound, StoreError, StoreUnavailable

T = TypeVar("T")

UNIT = "etcd"
DATA = Path("/var/lib/etcd/infctl")
PROGRAMS = Path("/usr/local/lib/infctl")
STEP_SECONDS = 120.0  # for a learner to copy a full database of 2 GB at 20 MB/s


async def retry(what: str, attempt: Callable[[], Awaitable[T]], hint: str = "see journalctl -u etcd") -> T:
    """Raises DeadlineExceeded."""
    deadline = time.monotonic() + STEP_SECONDS
    while True:
        try:
            return await attempt()
        except (StoreError, NodeUnreachable) as error:
            if time.monotonic() > deadline:
                raise DeadlineExceeded(f"cannot {what}: {error.message}", hint=hint) from None
        await asyncio.sleep(0.5)


def find_programs() -> EtcdBinary:
    """Return the etcd that this host uses or will use. Raises InfctlError."""
    binary = find_etcd(PROGRAMS / "etcd" if (PROGRAMS / "etcd").exists() else None)
    for tool in ("etcdctl", "etcdutl") if binary.version >= (3, 6, 0) else ("etcdctl",):
        if not binary.path.with_name(tool).exists():
            raise NotFound(f"snapshots need {tool} beside {binary.path}", hint="apt-get install etcd-client")
    return binary


async def install() -> None:
    """Link programs that a package keeps current. Copy others, because etcd's user may not reach them."""
    folder = find_programs().path.parent
    PROGRAMS.mkdir(parents=True, exist_ok=True)
    for name in ("etcdctl", "etcdutl", "etcd"):  # etcd last: it shows that all are there
        source = (folder / name).resolve()
        if source.exists() and not (PROGRAMS / name).exists():
            temporary = PROGRAMS / f".{name}"
            temporary.unlink(missing_ok=True)
            if source.is_relative_to("/usr"):
                temporary.symlink_to(source)
            else:
                shutil.copy(source, temporary)
            temporary.replace(PROGRAMS / name)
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
    if (units.UNITS / f"{UNIT}.service").exists():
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
