"""Record a launch's resources while it runs, and check that none is left after it ends.

These are its processes (by identity, ancestry and environment), etcd keys (endpoint, secret, ranks), key file, cgroup
and /dev/shm entries. Its launch record and fault notice are meant to stay.
"""

import os
import re
from dataclasses import dataclass
from pathlib import Path

from infctl.ports.store import Store
from infctl.store.keys import Keys
from infctl_daemon.engine.argv import MARK
from infctl_daemon.proc import kill, procfs
from infctl_daemon.proc.procfs import ProcessId
from infctl_daemon.proc.state_file import StateFile
from tests.support.clients.stream_client import until

SHM = Path("/dev/shm")


@dataclass(frozen=True)
class Footprint:
    """A launch, everything that was seen of it, and where its daemon keeps key files."""

    group: str
    launch: str
    keys_dir: Path
    idents: frozenset[ProcessId]
    shm: frozenset[str]
    container: str = ""
    started: float = 0.0  # epoch seconds: pids come again, and names of an older one are not its own

    @property
    def living(self) -> set[int]:
        """Its processes that run, those that were born after the look included."""
        return {ident.pid for ident in (*self.idents, *procfs.find_by_env(MARK, self.launch)) if procfs.is_alive(ident)}

    @property
    def in_shm(self) -> set[str]:
        known_pids = {ident.pid for ident in self.idents}
        return {
            n for n in os.listdir(SHM) if n in self.shm or (_pid_in(n) in known_pids and _born(n) >= self.started - 1.0)
        }


def sweep(state_dir: Path) -> None:
    """What the recorded launches left in /dev/shm, where a test, and no daemon, ended them."""
    state = StateFile(state_dir)
    for group in state.groups():
        known = state.read(group)
        kill.remove_from_shm(kill.left_in_shm(known.shm, frozenset(p.pid for p in known.processes), known.started))


def footprint(state_dir: Path, run_dir: Path, group: str) -> Footprint:
    """That of the launch which runs now."""
    state = StateFile(state_dir).read(group)
    assert state.launch and state.processes, f"nothing of {group} runs"
    recorded = frozenset(p.ident for p in state.processes) | frozenset(procfs.find_by_env(MARK, state.launch))
    idents = recorded | {s.ident for s in procfs.members(procfs.snapshot(), state.processes[0].ident, recorded)}
    mapped = frozenset(name for ident in idents for name in procfs.shared_memory(ident.pid))
    return Footprint(state.group, state.launch, run_dir / "keys", idents, mapped, state.container, state.started)


async def left_of(store: Store, keys: Keys, footprint: Footprint) -> list[str]:
    """Everything that is still there, in words."""
    leftovers = [f"process {pid} ({procfs.title(pid)})" for pid in sorted(footprint.living)]
    for key in (keys.endpoint(footprint.group), keys.secret(footprint.group)):
        kv = await store.get(key)
        if kv is not None and f'"{footprint.launch}"'.encode() in kv.value:
            leftovers.append(f"key {key}")
    ranks = await store.range(f"{keys.group(footprint.group)}ranks/{footprint.launch}/")
    leftovers += [f"key {kv.key}" for kv in ranks.kvs]
    if (file := footprint.keys_dir / f"{footprint.launch}.yaml").exists():
        leftovers.append(f"file {file}")
    kind, _, where = footprint.container.partition(":")
    if kind == "cgroup" and Path(where).exists():
        leftovers.append(f"cgroup {where}")
    return leftovers + [f"/dev/shm/{name}" for name in sorted(footprint.in_shm)]


async def nothing_left(store: Store, keys: Keys, footprint: Footprint, seconds: float = 5.0) -> None:
    """Fails with what is left when that is anything after `seconds`: less than one means at once."""
    leftovers: list[str] = []

    async def gone() -> bool:
        leftovers[:] = await left_of(store, keys, footprint)
        return not leftovers

    try:
        await until(gone, seconds, "", every=0.05, exactly=seconds < 1.0)
    except AssertionError:
        raise AssertionError(f"{footprint.launch} left behind after {seconds:g} s: {'; '.join(leftovers)}") from None


def _born(name: str) -> float:
    """When the name was last written; 0 where it is gone by now."""
    try:
        return (SHM / name).stat().st_mtime
    except OSError:
        return 0.0


def _pid_in(name: str) -> int:
    match = re.fullmatch(r"(?:sgl_shm_.*?|multi_tokenizer_args|sglang_loads(?:_.*?)?)_(\d+)(?:_.*)?", name)
    return int(match[1]) if match else -1
