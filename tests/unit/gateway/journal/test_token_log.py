"""Token journalling: fencing, the write rate, and clean-up."""

import asyncio
import dataclasses
import time
from collections import Counter
from types import SimpleNamespace

import pytest

from infctl.store.codec import decode
from infctl.store.records.streams import PromptRecord, SegmentRecord
from infctl_daemon.gateway.auth.principal import ANYONE
from infctl_daemon.gateway.journal import token_log as module
from infctl_daemon.gateway.journal.token_log import SEGMENT_TOKENS, TokenLog
from infctl_daemon.gateway.streams.fence import Fence
from tests.support.clients.stream_client import until
from tests.support.clusters.in_process import DEFAULTS
from tests.support.store.memory_store import MemoryStore
from tests.support.store.storage import make_token_log
from tests.unit.gateway.journal.running_writer import running
from tests.unit.gateway.stored_requests import KEY, KEYS, record


def fence_of(lost: list[int]) -> Fence:
    return Fence(KEY, "a", 7, 1, lost.append)


async def test_takeover_fences_the_old_owner() -> None:
    store = MemoryStore()
    lost = []
    lease = (await store.grant(60)).id
    fence = fence_of(lost)
    async with running(store) as journal:
        journal.put(KEY, record("a", 1), lambda: lease, fence)
        await until(lambda: journal.lag == 0, 20, "written")
        await store.put(KEY, record("b", 2))
        journal.put(KEY, record("a", 1, "COMPLETED"), lambda: lease, fence)
        journal.put("/tokens", b"late", lambda: lease, fence)
        journal.put("/other", b"1", lambda: lease)
        await until(lambda: journal.lag == 0, 20, "the rest goes on")
        assert lost == [2] and fence.gone
        journal.put("/tokens", b"later", lambda: lease, fence)
        assert journal.lag == 0
    assert (await store.get(KEY)).value == record("b", 2)
    assert await store.get("/tokens") is None and (await store.get("/other")).value == b"1"


@pytest.mark.parametrize(("owner", "gone"), [("a-old-0007", False), ("a-old-0008", True)])
async def test_fence_accepts_a_replaced_name(owner: str, gone: bool) -> None:
    store = MemoryStore()
    fence = fence_of([])
    await store.put(KEY, record(owner, 1))
    fence.observe(await store.get(KEY))
    assert fence.gone is gone


async def test_unacknowledged_write_does_not_fence() -> None:
    store = MemoryStore()
    lost = []
    lease = (await store.grant(60)).id
    fence = fence_of(lost)
    async with running(store) as journal:
        store.unclear_writes = 1
        journal.put(KEY, record("a", 1), lambda: lease, fence)
        await until(lambda: journal.lag == 0, 20, "tried again")
        journal.put(KEY, record("a", 1, "COMPLETED"), lambda: lease, fence)
        await until(lambda: journal.lag == 0, 20, "written")
    assert not lost and (await store.get(KEY)).value == record("a", 1, "COMPLETED")


def stream_of(lost: list[int]) -> SimpleNamespace:
    state = SimpleNamespace(epoch=SimpleNamespace(term=1), owned=True)
    job = SimpleNamespace(logprobs=None, deltas=[])
    return SimpleNamespace(
        id="r1",
        tokens=[],
        buffer=None,
        fence=fence_of(lost),
        state=state,
        job=job,
        needs_prompt_write=True,
        caller=SimpleNamespace(principal=ANYONE),
    )


async def test_tokens_are_journalled_then_erased() -> None:
    store = MemoryStore()
    lease = (await store.grant(60)).id
    stream = stream_of([])
    async with running(store) as journal:
        token_log = make_token_log(store, journal, lambda: lease, dataclasses.replace(DEFAULTS.journal, interval=0.01))
        task = asyncio.create_task(token_log.run())
        token_log.open([stream], lambda: PromptRecord(stream="r1", surface="chat", created=1, ids=[1]), sync=False)
        for n in range(SEGMENT_TOKENS + 40):
            stream.tokens.append(n)
            if n % 30 == 0:
                await asyncio.sleep(0.02)
        await until(lambda: journal.lag == 0 and not is_behind(token_log), 20, "written")
        segments = (await store.range(f"{KEYS.tokens}r1/")).kvs
        assert 1 < len(segments) <= 3 and await store.get(KEYS.prompt("r1"))
        token_log.ended(stream, 0.05)
        await until(lambda: is_erased(store), 20, "nothing is left of it")
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def test_tokens_before_open_are_journalled() -> None:
    store = MemoryStore()
    lease = (await store.grant(60)).id
    stream = stream_of([])
    stream.tokens += [7, 8]
    async with running(store) as journal:
        token_log = make_token_log(store, journal, lambda: lease, DEFAULTS.journal)
        token_log.open([stream], lambda: PromptRecord(stream="r1", surface="chat", created=1, ids=[1]), sync=False)
        stream.tokens.append(9)
        token_log.flush()
        await until(lambda: journal.lag == 0, 20, "written")
    (segment,) = (await store.range(f"{KEYS.tokens}r1/")).kvs
    assert decode(SegmentRecord, segment.value).ids == [7, 8, 9]


def is_behind(token_log: TokenLog) -> bool:
    return any(cursor.upto != len(cursor.stream.tokens) for cursor in token_log._cursors.values())


async def is_erased(store: MemoryStore) -> bool:
    return not (await store.range(f"{KEYS.tokens}r1/")).kvs and await store.get(KEYS.prompt("r1")) is None


async def test_write_rate_is_shared_by_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "WRITES_PER_SECOND", 100)
    monkeypatch.setattr(module, "FLUSH_BATCH", 10)
    written: Counter[str] = Counter()
    journal = SimpleNamespace(put=lambda key, *_, **__: written.update([key.split("/")[-3]]))
    streams = [stream_of([]) for _ in range(50)]
    token_log = make_token_log(MemoryStore(), journal, lambda: 1, dataclasses.replace(DEFAULTS.journal, interval=0.01))
    for number, stream in enumerate(streams):
        stream.id = f"r{number}"
        token_log.follow(stream, sync=False)
    began = time.monotonic()
    task = asyncio.create_task(token_log.run())
    while len(written) < len(streams) or time.monotonic() < began + 1.0:
        for stream in streams:
            stream.tokens.append(1)
        await asyncio.sleep(0.005)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    assert written.total() <= 10 + 110 * (time.monotonic() - began), "each had its turn, but not at every look"


async def test_new_stream_joins_the_next_flush(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    written: list[str] = []
    journal = SimpleNamespace(put=lambda key, *_, **__: written.append(key))
    stream = stream_of([])
    token_log = make_token_log(MemoryStore(), journal, lambda: 1, DEFAULTS.journal)
    token_log._now = lambda: 0.0
    slept: list[float] = []

    async def sleep(seconds: float) -> None:
        slept.append(seconds)
        if len(slept) == 2:
            raise asyncio.CancelledError
        token_log.follow(stream, sync=False)
        stream.tokens.append(1)

    monkeypatch.setattr(module, "asyncio", SimpleNamespace(sleep=sleep))
    with pytest.raises(asyncio.CancelledError):
        await token_log._flush_periodically()
    assert written == [KEYS.segment("r1", 1, 0)] and slept == [0.25, 0.25]
