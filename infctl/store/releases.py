"""Only adjacent releases run together (ADR 46). Finds the daemons and gateways that are too old for this one.

They are known by their leased records, so stored data alone never counts.
"""

import asyncio
import contextlib
import itertools
import re
from collections.abc import Callable, Mapping

from infctl import __version__
from infctl.domain.errors import ConfigError, LeaseLost, StoreError
from infctl.ports.store import Get, Store
from infctl.store.codec import Record, try_decode
from infctl.store.keys import Keys

PREVIOUS_RELEASE = "0.5.0"
UPGRADE_HINT = f"upgrade the whole cluster to {PREVIOUS_RELEASE} first (docs/operate/runbooks/upgrade.md)"
_READ_SECONDS = 2.0  # a daemon must also start while etcd is down
_GETS_PER_TXN = 100  # etcd allows 128 operations
_POLL_SECONDS = 0.5
_TTL_ERROR_SECONDS = 2.0  # etcd rounds a lease's time down to a second, and its response takes time


class _Program(Record, frozen=True):
    """What `NodeLease` and `GatewayRecord` say about their writer, in every release."""

    version: str = ""
    node: str = ""
    gateway: str = ""
    worker_of: str = ""

    @property
    def name(self) -> str:
        return f"node/{self.node}" if self.node else f"gateway/{self.worker_of or self.gateway}"


def is_too_old(version: str) -> bool:
    return bool(version) and _minor_of(version) < _minor_of(PREVIOUS_RELEASE)


def _minor_of(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:2]]


def describe_old_programs(versions: Mapping[str, str]) -> str:
    """Name those that are too old among `versions`, which is by program. Return "" if there are none."""
    old = [f"{name} ({version})" for name, version in sorted(versions.items()) if is_too_old(version)]
    return f"infctl {__version__} cannot run beside {', '.join(old)}" if old else ""


async def refuse_old_programs(store: Store, keys: Keys, warn: Callable[[str], None]) -> None:
    """Raise ConfigError if this release would be the first to start beside programs that are too old for it.

    Where it already runs, only warn: an old host that comes back must not keep the others from restarting. A store
    that does not respond refuses nothing (R5).
    """
    with contextlib.suppress(StoreError):
        programs = await _list_programs(store, keys)
        if not (problem := describe_old_programs({program.name: program.version for program, _ in programs})):
            return
        if any(_minor_of(program.version) >= _minor_of(__version__) for program, _ in programs):
            return warn(f"{problem}; upgrade them to {PREVIOUS_RELEASE}")
        warn(f"{problem}; checking whether they still run")
        if await _is_any_renewed(store, {lease for program, lease in programs if is_too_old(program.version)}):
            raise ConfigError(problem, hint=UPGRADE_HINT)


async def _list_programs(store: Store, keys: Keys) -> list[tuple[_Program, int]]:
    """Return each daemon and gateway with its lease. The nodes' other keys are large, so they are not read."""
    node_kvs = (await store.range(keys.nodes, keys_only=True, timeout=_READ_SECONDS)).kvs
    gets = [Get(keys.gateways, prefix=True), *(Get(kv.key) for kv in node_kvs if kv.key.endswith("/lease"))]
    programs = []
    for batch in itertools.batched(gets, _GETS_PER_TXN, strict=False):
        response = await store.txn([], batch, timeout=_READ_SECONDS)
        for kv in itertools.chain.from_iterable(response.gets):
            if kv.lease and (program := try_decode(_Program, kv.value)):
                programs.append((program, kv.lease))
    return programs


async def _is_any_renewed(store: Store, leases: set[int]) -> bool:
    """Wait until a lease is renewed, or all have expired. A program that has just stopped leaves its record behind."""
    now = asyncio.get_running_loop().time
    first_expiry: dict[int, float] = {}
    while leases:
        for lease in sorted(leases):
            try:
                seconds_left = await store.time_to_live(lease, timeout=_READ_SECONDS)
            except LeaseLost:
                leases = leases - {lease}
                continue
            expiry = now() + seconds_left
            if expiry > first_expiry.setdefault(lease, expiry) + _TTL_ERROR_SECONDS and seconds_left > 0:
                return True
        await asyncio.sleep(_POLL_SECONDS)
    return False
