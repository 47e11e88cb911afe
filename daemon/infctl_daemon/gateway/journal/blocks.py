"""Stores each block of a principal's split records once, and deletes it with the last record that needs it.

Fields with the same first block form a tree, in one partition of the store:

    data/<digest>            a block
    links/<digest>/<next>    the block or record that follows it

A block is written and deleted together with the link to it. A writer rewrites the link to the block that it builds on,
and a deleter compares that link, so the two exclude each other. Nothing is remembered: the store may lose writes.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from infctl.domain.errors import StoreError
from infctl.ports.request_store import RequestStore
from infctl.ports.store import Compare, Delete, Get, KeyValue, Put, Relation, Target
from infctl.store.codec import BadRecord, Record, decode, encode, try_decode
from infctl.store.keys import Keys
from infctl.store.records.streams import Charge, PromptRecord, ResponseRecord, SplitRecord
from infctl_daemon.gateway.journal.budget import KEY_BYTES, BudgetExceeded, StorageBudget
from infctl_daemon.gateway.journal.split_record import BLOCK_BYTES, Content, join
from infctl_daemon.gateway.journal.writer import BATCH, MAX_BYTES

BLOCKS_PER_TXN = 60  # with their links, within etcd's 128 operations
EXTRA_TTL = 0.5  # of a record's; for so long, later records can use its blocks without writing them again
MAX_TRIES = 20  # of a change that loses a race


@dataclass(eq=False)
class BlockStore:
    """Its methods raise StoreError.

    Keys older than `min_revision` were left in etcd at a switch to Valkey, and cannot be built on.
    """

    store: RequestStore
    keys: Keys
    budget: StorageBudget
    min_revision: int = 0
    is_shard_down: Callable[[str], bool] = lambda key: False

    async def put(
        self, key: str, kind: type[PromptRecord | ResponseRecord], content: Content, ttl: float, *, started: bool
    ) -> bytes:
        """Store the blocks for at least `ttl` seconds, and return the value that the caller must write at `key`."""
        if content.size <= BLOCK_BYTES:
            whole = encode(join(kind, content))
            if len(whole) <= MAX_BYTES:
                return whole
        trees = (self.keys.blocks(content.record.principal, digests[0]) for digests in content.record.blocks.values())
        if kind is PromptRecord and any(map(self.is_shard_down, trees)):
            # Its stream may be waiting. The record is on the stream's own shard, and Valkey takes large values.
            return await asyncio.to_thread(lambda: encode(join(kind, content)))
        await self._put_fields(key, content, ttl, started=started)
        return encode(content.record)

    async def load[R: Record](self, kind: type[R], value: bytes) -> R:
        """Decode a record, whether it is whole or split. Also raises BadRecord."""
        if (record := try_decode(SplitRecord, value)) is None:
            return decode(kind, value)
        return await asyncio.to_thread(join, kind, await self._read_content(record))

    async def renew(self, stored: KeyValue, ttl: float) -> None:
        """Keep a record's blocks for at least `ttl` more seconds, unless one is lost."""
        if (record := try_decode(SplitRecord, stored.value)) is not None:
            content = await self._read_content(record)
            if all(content.blocks.values()):
                await self._put_fields(stored.key, content, ttl, started=True)

    async def is_stored(self, key: str) -> bool:
        """Return whether a record is stored with its blocks. The link to it is the last write of each field."""
        if (stored := await self.store.get(key)) is None:
            return False
        if (record := try_decode(SplitRecord, stored.value)) is None:
            return True
        located = (self._locate(key, record.principal, digests) for digests in record.blocks.values())
        return all(await self._read([Get(links[-1]) for _, links in located]))

    async def release(self, key: str, value: bytes) -> None:
        """Delete the blocks that only this record needs."""
        if (record := try_decode(SplitRecord, value)) is None:
            return
        for digests in record.blocks.values():
            for _ in range(MAX_TRIES):
                if await self._release_field(key, record.principal, digests):
                    break
            else:
                raise StoreError("other requests keep changing the shared content")

    async def _put_fields(self, key: str, content: Content, ttl: float, *, started: bool) -> None:
        for digests in sorted(content.record.blocks.values(), key=len):  # little is wasted if the largest is refused
            for _ in range(MAX_TRIES):
                if await self._put_field(key, content.record.principal, digests, content.blocks, ttl, started=started):
                    break
            else:
                raise StoreError("other requests keep changing the shared content")

    def _locate(self, key: str, principal: str, digests: list[str]) -> tuple[str, list[str]]:
        """Return a field's partition, and the links to each of its blocks and then to the record at `key`."""
        tree = self.keys.blocks(principal, digests[0])
        names = ["root", *digests, ".".join(self.keys.parts(key))]
        return tree, [f"{tree}links/{parent}/{child}" for parent, child in pairwise(names)]

    async def _put_field(
        self, key: str, principal: str, digests: list[str], blocks: Mapping[str, bytes], ttl: float, *, started: bool
    ) -> bool:
        """Write from the first block that is missing or expires too soon. Return False after a lost race."""
        tree, links = self._locate(key, principal, digests)
        stored_links = await self._read([Get(link) for link in links])
        usable_links = {kv.key: kv for kvs in stored_links for kv in kvs if kv.mod_revision >= self.min_revision}
        needed_until = time.time() + ttl
        stale = [
            index for index, link in enumerate(links) if read_charge(usable_links.get(link)).expires_at < needed_until
        ]
        if not stale:
            return True
        sizes = [*(len(blocks[digest]) + 2 * KEY_BYTES for digest in digests), KEY_BYTES]
        needed = 0 if started else sum(sizes[stale[0] :])  # a request that has started holds a reservation
        if not self.budget.has_room(principal, needed, started=started):
            raise BudgetExceeded(principal, needed)
        expires_at = int(needed_until + EXTRA_TTL * ttl)
        values = {link: kv.value for link, kv in usable_links.items()}
        for start in range(stale[0], len(links), BLOCKS_PER_TXN):
            indexes = range(start, min(start + BLOCKS_PER_TXN, len(links)))
            lease = (await self.store.grant((1 + EXTRA_TTL) * ttl)).id
            first_link = usable_links.get(links[start])
            compares = [Compare.unchanged(links[start], first_link.mod_revision if first_link else 0)]
            puts = []
            if start:
                parent = links[start - 1]
                compares.append(Compare(parent, Target.VALUE, Relation.EQUAL, values[parent]))
                puts.append(Put(parent, values[parent], keep_lease=True))
            for index in indexes:
                values[links[index]] = encode(Charge(size=sizes[index], expires_at=expires_at))
                puts.append(Put(links[index], values[links[index]], lease))
                if index < len(digests):
                    puts.append(Put(f"{tree}data/{digests[index]}", blocks[digests[index]], lease))
            if not (await self.store.txn(compares, puts)).succeeded:
                return False
            for index in indexes:
                self.budget.charge(principal, sizes[index], expires_at)
                self.refund(principal, usable_links.get(links[index]))
        return True

    async def _release_field(self, key: str, principal: str, digests: list[str]) -> bool:
        """Delete from the end up to the first block that something else follows. Return False after a lost race."""
        tree, links = self._locate(key, principal, digests)
        for link in (await self.store.txn([], [Get(links[-1]), Delete(links[-1])])).gets[0]:
            self.refund(principal, link)
        end = len(digests)
        batch_size = 4  # a step of a conversation usually has few blocks of its own
        while end:  # looks again after each deletion, or two deleters could leave their common blocks to each other
            indexes = range(max(0, end - batch_size), end)[::-1]
            reads = []
            for index in indexes:
                reads += [Get(links[index]), Get(f"{tree}links/{digests[index]}/", prefix=True, limit=2)]
            link_reads = await self._read(reads)
            unused: dict[int, KeyValue | None] = {}
            for index, own_link, followers in zip(indexes, link_reads[::2], link_reads[1::2], strict=True):
                deleted_follower = links[index + 1] if unused else None
                if any(follower.key != deleted_follower for follower in followers):
                    break
                unused[index] = own_link[0] if own_link else None
            if not unused:
                break
            compares = [Compare.unchanged(links[index], kv.mod_revision if kv else 0) for index, kv in unused.items()]
            deletes = [Delete(name) for index in unused for name in (links[index], f"{tree}data/{digests[index]}")]
            if not (await self.store.txn(compares, deletes)).succeeded:
                return False
            for kv in unused.values():
                self.refund(principal, kv)
            end -= len(unused)
            if len(unused) == batch_size:
                batch_size = BLOCKS_PER_TXN
        return True

    def refund(self, principal: str, stored_charge: KeyValue | None) -> None:
        if (charge := read_charge(stored_charge)).size:
            self.budget.refund(principal, charge.size, charge.expires_at)

    async def _read_content(self, record: SplitRecord) -> Content:
        blocks: dict[str, bytes] = {}
        for digests in record.blocks.values():
            tree = self.keys.blocks(record.principal, digests[0])
            block_reads = await self._read([Get(f"{tree}data/{digest}") for digest in digests])
            blocks |= {digest: kvs[0].value if kvs else b"" for digest, kvs in zip(digests, block_reads, strict=True)}
        return Content(record, blocks)

    async def _read(self, reads: Sequence[Get]) -> list[tuple[KeyValue, ...]]:
        gets: list[tuple[KeyValue, ...]] = []
        for start in range(0, len(reads), BATCH):
            gets += (await self.store.txn([], reads[start : start + BATCH])).gets
        return gets


def read_charge(stored: KeyValue | None) -> Charge:
    """Decode a charge. One that is absent or unreadable counts as expired."""
    if stored is not None:
        with contextlib.suppress(BadRecord):
            return decode(Charge, stored.value)
    return Charge(size=0, expires_at=0)
