"""Receives a launch's KV events and keeps the block hashes that gateways ask for.

Events hold prompts' token ids, so they arrive on Unix sockets in the daemon's private run directory, and only hashes
leave this module. The engine connects to these sockets and never waits for them. After a missed event, the blocks of
that replica are forgotten, because a removal may be among what was missed (R9).
"""

import asyncio
import contextlib
import secrets
import time
from collections import deque
from itertools import islice
from pathlib import Path

import msgspec

from infctl.domain.routing.cache.kv_blocks import KvBlocks
from infctl.domain.routing.cache.prefix import namespace
from infctl.store.kv_feed import WAIT, KvChange, KvFeedReply, KvSnapshot
from infctl_daemon.proc.engine_user import EngineUser
from infctl_daemon.runtime.log import Logger

MAX_CHANGES = 4096
MAX_TOKENS = 16_000_000  # of one replica, at 16 bytes each
_TIERS = (None, "GPU", "CPU_PINNED")  # shared storage favours no group, and reports no evictions


class _Event(msgspec.Struct):
    type: str
    block_hashes: list[int] = []
    parent_block_hash: int | None = None
    token_ids: list[int | tuple[int, int]] = []  # with EAGLE, each token is paired with the next
    block_size: int = 1
    medium: str | None = None
    cache_salt: str | None = None
    lora_name: str | None = None


class _Batch(msgspec.Struct, array_like=True):
    ts: float
    events: list[_Event]


_decode = msgspec.msgpack.Decoder(_Batch).decode


class _Replica:
    def __init__(self, *, complete: bool) -> None:
        self.cache = KvBlocks()
        self.complete = complete


class KvFeed:
    """The blocks of one launch, and their recent changes."""

    def __init__(self, launch: str, replicas: int) -> None:
        self.paused_until = 0.0  # by a drill, in monotonic seconds
        self._launch = launch
        self._replicas = [_Replica(complete=False) for _ in range(replicas)]
        self._last_sequences: dict[int, int] = {}  # the engine's sequence, by replica
        self._changes: deque[KvChange] = deque(maxlen=MAX_CHANGES)  # `at` is in monotonic seconds
        self._sequence = 0
        self._id = secrets.token_hex(8)
        self._changed = asyncio.Event()

    async def listen(self, sockets: list[Path], log: Logger, user: EngineUser | None = None) -> None:
        """Receive each replica's events, from an engine that runs as `user`, until cancelled. A failure is logged."""
        import zmq.asyncio  # not needed before the first launch

        async def receive(replica: int, path: Path) -> None:
            with context.socket(zmq.SUB) as socket:
                socket.linger = 0
                socket.subscribe(b"")
                socket.bind(f"ipc://{path}")
                try:
                    if user is not None:
                        # systemd closes the run directory again at each start of the daemon
                        user.share(path, path.parents[1], write=True)
                    while True:
                        *_, sequence, payload = await socket.recv_multipart()
                        self.receive(replica, int.from_bytes(sequence, "big"), payload)
                        await asyncio.sleep(0)  # a backlog must not hold up supervision
                finally:
                    path.unlink(missing_ok=True)

        try:
            sockets[0].parent.mkdir(mode=0o700, exist_ok=True)
            with zmq.asyncio.Context() as context:
                async with asyncio.TaskGroup() as group:
                    for replica, path in enumerate(sockets):
                        group.create_task(receive(replica, path))
        except Exception:
            log.exception("cannot receive KV events; gateways route by their own history")
        finally:
            # An ended launch stays in memory until a full garbage collection, which may be dozens of launches away.
            for replica in range(len(self._replicas)):
                self._reset(replica, complete=False)

    def receive(self, replica: int, sequence: int, payload: bytes) -> None:
        """Apply one message of the engine."""
        if replica not in self._last_sequences:
            # the first message only says that the cache is empty, and may be sent before the engine has connected
            self._replicas[replica].complete = sequence <= 1
        elif sequence != self._last_sequences[replica] + 1:
            self._reset(replica, complete=False)
        self._last_sequences[replica] = sequence
        try:
            batch = _decode(payload)
            at = time.monotonic() - max(0.0, time.time() - batch.ts)
            for event in batch.events:
                self._apply(replica, event, at)
        except msgspec.MsgspecError, ValueError, OverflowError:
            self._reset(replica, complete=False)
        if self._replicas[replica].cache.tokens > MAX_TOKENS:
            self._reset(replica, complete=False)

    def _apply(self, number: int, event: _Event, at: float) -> None:
        replica = self._replicas[number]
        pages = event.block_hashes
        tier = event.medium or "GPU"
        if event.type == "AllBlocksCleared":
            self._reset(number, complete=True)
        elif event.medium not in _TIERS or not pages:
            return
        elif event.type == "BlockRemoved":
            self._record(number, at, [], replica.cache.remove(pages, tier))
        elif event.type == "BlockStored":
            if not 0 < len(event.token_ids) == len(pages) * event.block_size:
                raise ValueError("the pages and their tokens do not match")
            ids = [token if isinstance(token, int) else token[0] for token in event.token_ids]
            space = namespace(event.lora_name or "", event.cache_salt or "")
            stored = replica.cache.store(pages, event.parent_block_hash, ids, event.block_size, space, tier)
            replica.complete &= stored is not None
            self._record(number, at, stored or [], [])

    def _record(self, replica: int, at: float, stored: list[int], removed: list[int]) -> None:
        if stored or removed:
            self._sequence += 1
            self._changes.append(KvChange(self._sequence, replica, at, stored, removed))
            self._wake()

    def _reset(self, replica: int, *, complete: bool) -> None:
        """Empty a replica and begin a new feed, so that every gateway takes a snapshot."""
        self._replicas[replica] = _Replica(complete=complete)
        self._id = secrets.token_hex(8)
        self._changes.clear()
        self._wake()

    def _wake(self) -> None:
        self._changed.set()
        self._changed.clear()

    async def read(self, feed: str, sequence: int, *, wait: bool = True) -> KvFeedReply:
        """Return the changes after `sequence`, or a snapshot if they are not known. `wait` for one, up to `WAIT`."""
        arrived = time.monotonic()
        if wait and (feed, sequence) == (self._id, self._sequence):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(WAIT):
                    await self._changed.wait()
        if (paused := self.paused_until - time.monotonic()) > 0:
            if not wait:
                raise TimeoutError
            await asyncio.sleep(paused)
        snapshot = None
        changes = []
        skip = len(self._changes) - (self._sequence - sequence)
        if feed == self._id and 0 <= skip <= len(self._changes):
            changes = [
                msgspec.structs.replace(change, at=change.at - arrived) for change in islice(self._changes, skip, None)
            ]
        else:
            snapshot = [KvSnapshot(list(replica.cache.blocks), replica.complete) for replica in self._replicas]
        return KvFeedReply(
            launch=self._launch, feed=self._id, sequence=self._sequence, snapshot=snapshot, changes=changes
        )
