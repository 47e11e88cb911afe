"""The `RequestStore` port on Valkey: a transaction is one script call for each partition, all in one round trip.

A lease's id contains its TTL, so a put sets its key's expiry without reading the lease, which may be on another shard.
A lease whose shard is down counts as lost, so that its holder takes a new one before its keys on other shards expire.
"""

import itertools
import math
import secrets
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from typing import Any
from zlib import crc32

import msgspec

from infctl.adapters.polling_watch import watch_by_polling
from infctl.adapters.valkey import scripts
from infctl.adapters.valkey.connection import Command, Connection
from infctl.domain.errors import InvariantBroken, LeaseLost
from infctl.domain.ids import request_of
from infctl.ports.request_store import PrimaryStatus, RequestStoreAddress, RequestStoreCredentials
from infctl.ports.store import (
    SOME_LEADER,
    Compare,
    Delete,
    Get,
    KeyValue,
    Lease,
    Op,
    Put,
    RangeResult,
    StoreStatus,
    TxnResult,
    Watch,
)

TTL_BITS = 22  # of a lease id: up to 48 days, in seconds
SCAN_PAGE = 2000
MAX_LEASE_TRIES = 32  # to draw an id on a working shard
FIELDS = ("value", "create_revision", "mod_revision", "version", "lease")


@dataclass(slots=True)
class _Call:
    """One partition's part of a transaction. `steps` holds its comparisons and its two branches."""

    indexes: dict[str, int] = field(default_factory=dict)  # with their positions in KEYS
    values: list[bytes | int] = field(default_factory=list)
    steps: tuple[list[dict[str, Any]], ...] = field(default_factory=lambda: ([], [], []))
    writes: bool = False

    def add(self, section: int, index: str, member: str, op: Compare | Op) -> None:
        step: dict[str, Any] = {"index": self.indexes.setdefault(index, len(self.indexes) + 1), "member": member}
        match op:
            case Compare():
                step.update(target=op.target, relation=op.relation, operand=self._add_value(op.operand))
            case Get():
                step.update(name="get", prefix=op.prefix, limit=op.limit)
            case Delete():
                step.update(name="delete", prefix=op.prefix)
            case Put(keep_lease=True):
                step.update(name="put", value=self._add_value(op.value))
            case Put(lease=0):
                raise InvariantBroken(f"{op.key} has no lease")
            case Put():
                step.update(name="put", value=self._add_value(op.value), lease=str(op.lease), ttl=_ttl_ms(op.lease))
        self.writes |= isinstance(op, Put | Delete)
        self.steps[section].append(step)

    def _add_value(self, value: bytes | int) -> int:
        """Return its position in ARGV."""
        self.values.append(value)
        return len(self.values) + 1

    def build_command(self) -> Command:
        name = "EVAL" if self.writes else "EVAL_RO"
        steps = msgspec.json.encode(self.steps)
        return (name, scripts.TRANSACTION, len(self.indexes), *self.indexes, steps, *self.values)


class ValkeyStore:
    """`root` is the prefix of all keys of the cluster."""

    def __init__(self, address: RequestStoreAddress, credentials: RequestStoreCredentials, root: str) -> None:
        self._connection = Connection(address, credentials)
        self._root = root
        self._incomplete_leases: set[int] = set()  # their shard was down when a key was put on them
        self._infos: dict[str, dict[str, Any]] = {}  # the latest of each primary

    def _locate(self, key: str) -> tuple[int, str, str]:
        """Return a key's partition, its index and its member there."""
        kind, _, member = key.removeprefix(self._root).partition("/")
        name = member if kind == "idem" else member.partition("/")[0]
        partition = crc32((request_of(name) or name).encode())
        return partition, f"infctl:{{{partition:08x}}}{self._root}{kind}/", member

    @property
    def down_shards(self) -> frozenset[str]:
        return self._connection.down_shards

    def is_shard_down(self, key: str) -> bool:
        """Return whether the last look at the primaries found this key's shard down, and others up."""
        return bool(self.down_shards) and self._connection.is_shard_down(self._locate(key)[1])

    async def read_replication_ids(self, *, timeout: float = 10.0) -> set[str]:
        """Return an id for each primary that responds. A restart or a failover, which can lose writes, changes it."""
        async with self._connection.deadline(timeout, skips_queue=True):  # a frozen shard fills the queue
            infos = await self._connection.read_info("replication")
        return {str(info.get("master_replid")) for info in infos.values()}

    async def get(self, key: str, *, timeout: float = 5.0) -> KeyValue | None:
        (kvs,) = (await self.txn([], [Get(key)], timeout=timeout)).gets
        return kvs[0] if kvs else None

    async def range(self, prefix: str, *, timeout: float = 10.0) -> RangeResult:
        _, _, member = self._locate(prefix)
        if member:
            return RangeResult((await self.txn([], [Get(prefix, prefix=True)], timeout=timeout)).gets[0], 0)
        kvs = [kv async for kv in self.scan(prefix, timeout=timeout)]
        return RangeResult(tuple(sorted(kvs, key=lambda kv: kv.key)), 0)

    async def scan(self, prefix: str, *, timeout: float = 10.0) -> AsyncIterator[KeyValue]:
        async with self._connection.deadline(timeout):
            matches = self._connection.client.scan_iter(match=f"infctl:{{????????}}{prefix}?*", count=SCAN_PAGE)
            names = iter({name async for name in matches})
        while page := list(itertools.islice(names, SCAN_PAGE)):
            async with self._connection.deadline(timeout):
                replies = await self._connection.execute([("HMGET", name, *FIELDS) for name in page])
            for name, fields in zip(page, replies, strict=True):
                if fields[1]:  # otherwise the key has expired since it was listed
                    yield _decode(name, fields)

    async def txn(
        self, compares: Sequence[Compare], then: Sequence[Op], orelse: Sequence[Op] = (), *, timeout: float = 5.0
    ) -> TxnResult:
        calls: dict[int, _Call] = defaultdict(_Call)
        partitions: dict[str, int] = {}
        leased_keys: dict[int, list[str]] = defaultdict(list)
        for section, ops in enumerate((compares, then, orelse)):
            for op in ops:
                partition, index, member = self._locate(op.key)
                partitions[op.key] = partition
                calls[partition].add(section, index, member, op)
                if isinstance(op, Put) and op.lease:
                    leased_keys[op.lease].append(op.key.removeprefix(self._root))
        commands = [call.build_command() for call in calls.values()]
        for lease, keys in leased_keys.items():
            if self._connection.is_shard_down(_lease_name(lease)):
                self._incomplete_leases.add(lease)
            else:
                commands.append(("EVAL", scripts.ATTACH, 1, _lease_name(lease), *keys))
        async with self._connection.deadline(timeout):
            replies = dict(zip(calls, await self._connection.execute(commands), strict=False))
        outcomes = {bool(has_succeeded) for has_succeeded, _ in replies.values()}
        if len(outcomes) > 1:  # applied in part, so some partitions have yet to run the other branch
            return msgspec.structs.replace(await self.txn([], orelse, timeout=timeout), succeeded=False)
        succeeded = all(outcomes)
        results = {partition: iter(reply[1]) for partition, reply in replies.items()}
        branch = then if succeeded else orelse
        return _build_result(succeeded, [(op, next(results[partitions[op.key]])) for op in branch])

    def watch(self, prefix: str, *, start_revision: int) -> Watch:
        return watch_by_polling(lambda: self.range(prefix))

    async def grant(self, ttl_s: float, *, timeout: float = 5.0) -> Lease:
        seconds = min(math.ceil(ttl_s), (1 << TTL_BITS) - 1)
        for _ in range(MAX_LEASE_TRIES):
            lease = secrets.randbits(63 - TTL_BITS) << TTL_BITS | seconds
            if not self._connection.is_shard_down(_lease_name(lease)):
                break
        async with self._connection.deadline(timeout):
            await self._connection.execute([("EVAL", scripts.GRANT, 1, _lease_name(lease), _ttl_ms(lease))])
        return Lease(lease, seconds)

    async def keep_alive(self, lease_id: int, *, timeout: float = 1.5) -> float:
        is_lost = lease_id in self._incomplete_leases or self._connection.is_shard_down(_lease_name(lease_id))
        if is_lost or not await self._expire(lease_id, _ttl_ms(lease_id), timeout):
            raise LeaseLost(f"lease {lease_id:x} is gone")
        return _ttl_ms(lease_id) / 1000

    async def revoke(self, lease_id: int, *, timeout: float = 5.0) -> None:
        await self._expire(lease_id, 0, timeout)

    async def _expire(self, lease: int, ttl_ms: int, timeout: float) -> bool:
        """Set the expiry of a lease and of its keys; return whether it existed."""
        name = _lease_name(lease)
        async with self._connection.deadline(timeout):
            members, existed = await self._connection.execute([("SMEMBERS", name), ("PEXPIRE", name, ttl_ms)])
            keys = [member.decode() for member in members if member and not self.is_shard_down(member.decode())]
            renewals = [("EVAL", scripts.RENEW, 1, *self._locate(key)[1:], lease, ttl_ms) for key in keys]
            replies = await self._connection.execute(renewals)
            if detached := [key for key, renewed in zip(keys, replies, strict=True) if not renewed]:
                await self._connection.execute([("SREM", name, *detached)])
        return bool(existed)

    async def status(self, *, timeout: float = 5.0) -> StoreStatus:
        """Report all shards as if they were as full as the fullest. One that is down counts as last seen."""
        primaries = await self._read_primaries(timeout)
        quota = sum(primary.capacity for primary in primaries)
        used = max(primary.used_bytes * quota // primary.capacity for primary in primaries) if quota else 0
        return StoreStatus(primaries[0].version, 0, 0, SOME_LEADER, 0, db_size=used, db_size_in_use=used, quota=quota)

    async def list_primaries(self, *, timeout: float = 5.0) -> list[PrimaryStatus]:
        """Raises RequestStoreUnavailable if any of them is down."""
        primaries = await self._read_primaries(timeout)
        if self.down_shards:
            raise self._connection.make_shard_error()
        return primaries

    async def _read_primaries(self, timeout: float) -> list[PrimaryStatus]:
        async with self._connection.deadline(timeout):
            infos = await self._connection.read_info()
        self._infos = {name: info for name, info in self._infos.items() if name in self.down_shards} | infos
        return [
            PrimaryStatus(
                version=str(info.get("valkey_version") or info.get("redis_version", "")),
                used_bytes=info.get("used_memory", 0),
                max_bytes=info.get("maxmemory", 0),
                host_bytes=info.get("total_system_memory", 0),
                eviction_policy=info.get("maxmemory_policy", ""),
                is_replica=info.get("role") == "slave",
            )
            for info in self._infos.values()
        ]

    async def close(self) -> None:
        await self._connection.close()


def _build_result(succeeded: bool, results: Sequence[tuple[Op, Any]]) -> TxnResult:
    revisions = {op.key: int(revision) for op, revision in results if isinstance(op, Put)}
    return TxnResult(
        succeeded=succeeded,
        revision=max(revisions.values(), default=0),
        gets=tuple(tuple(itertools.starmap(_decode, rows)) for op, rows in results if isinstance(op, Get)),
        deleted=sum(count for op, count in results if isinstance(op, Delete)),
        revisions=revisions,
    )


def _decode(name: bytes, fields: Sequence[bytes]) -> KeyValue:
    return KeyValue(name.decode().partition("}")[2], fields[0], *map(int, fields[1:]))


def _lease_name(lease: int) -> str:
    return f"infctl:lease:{lease:x}"


def _ttl_ms(lease: int) -> int:
    return lease % (1 << TTL_BITS) * 1000
