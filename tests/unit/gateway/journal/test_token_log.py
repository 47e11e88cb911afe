"""Token journalling: fencing, the write rate, and clean-up."""

import asyncio
import time
from collections import Counter
from types import SimpleNamespace

import pytest

from infctl.adapters.memory_store import MemoryStore
from infctl.store.codec import decode, encode
from infctl.store.keys import Keys
from infctl.store.records import StreamRecord
from infctl.store.stream_records import PromptRecord, SegmentRecord
from infctl_daemon.gateway.auth.principal import ANYONE
from infctl_daemon.gateway.journal import token_log as module
from infctl_daemon.gateway.journal.token_log import SEGMENT, JournalSettings, TokenLog
from infctl_daemon.gateway.streams.fence import Fence
from tests.support.clients.stream_client import until
from tests.support.store.storage import make_token_log
from tests.unit.gateway.journal.test_writer import running

KEYS = Keys()
KEY = KEYS.stream("r1")


def record(owner: str, term: int, state: str = "DECODING") -> bytes:
    return encode(StreamRecord(stream="r1", owner=owner, term=term, attempt=1, state=state, incarnation=7))


def fence_of(lost: list[int]) -> Fence:
    return Fence(KEY, "a", 7, 1, lost.append)


async def test_after_a_takeover_the_old_owner_overwrites_nothing() -> None:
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
async def test_a_replaced_process_knows_its_own_write_under_its_new_name(owner: str, gone: bool) -> None:
    store = MemoryStore()
    fence = fence_of([])
    await store.put(KEY, record(owner, 1))
    fence.observe(await store.get(KEY))
    assert fence.gone is gone


async def test_a_write_that_was_applied_without_a_word_fences_nobody() -> None:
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


async def test_tokens_go_to_the_store_as_they_grow_and_all_of_it_goes_in_the_end() -> None:
    store = MemoryStore()
    lease = (await store.grant(60)).id
    stream = stream_of([])
    async with running(store) as journal:
        ledger = make_token_log(store, journal, lambda: lease, JournalSettings(interval=0.01))
        work = asyncio.create_task(ledger.run())
        ledger.open([stream], lambda: PromptRecord(stream="r1", surface="chat", created=1, ids=[1]), sync=False)
        for n in range(SEGMENT + 40):
            stream.tokens.append(n)
            if n % 30 == 0:
                await asyncio.sleep(0.02)
        await until(lambda: journal.lag == 0 and not ledger_behind(ledger), 20, "written")
        listed = (await store.range(f"{KEYS.tokens}r1/")).kvs
        assert 1 < len(listed) <= 3 and await store.get(KEYS.prompt("r1"))
        ledger.ended(stream, 0.05)
        await until(lambda: gone(store), 20, "nothing is left of it")
        work.cancel()
        await asyncio.gather(work, return_exceptions=True)


async def test_tokens_that_came_before_the_journal_was_opened_are_written_too() -> None:
    store = MemoryStore()
    lease = (await store.grant(60)).id
    stream = stream_of([])
    stream.tokens += [7, 8]
    async with running(store) as journal:
        ledger = make_token_log(store, journal, lambda: lease, JournalSettings())
        ledger.open([stream], lambda: PromptRecord(stream="r1", surface="chat", created=1, ids=[1]), sync=False)
        stream.tokens.append(9)
        ledger.flush()
        await until(lambda: journal.lag == 0, 20, "written")
    (segment,) = (await store.range(f"{KEYS.tokens}r1/")).kvs
    assert decode(SegmentRecord, segment.value).ids == [7, 8, 9]


def ledger_behind(ledger: TokenLog) -> bool:
    return any(book.upto != len(book.stream.tokens) for book in ledger._cursors.values())


async def gone(store: MemoryStore) -> bool:
    return not (await store.range(f"{KEYS.tokens}r1/")).kvs and await store.get(KEYS.prompt("r1")) is None


async def test_many_streams_share_the_writes_that_a_gateway_has(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "WRITES_PER_SECOND", 100)
    monkeypatch.setattr(module, "FLUSH_BATCH", 10)
    written: Counter[str] = Counter()
    journal = SimpleNamespace(put=lambda key, *_, **__: written.update([key.split("/")[-3]]))
    streams = [stream_of([]) for _ in range(50)]
    ledger = make_token_log(MemoryStore(), journal, lambda: 1, JournalSettings(interval=0.01))
    for number, stream in enumerate(streams):
        stream.id = f"r{number}"
        ledger.follow(stream, sync=False)
    began = time.monotonic()
    work = asyncio.create_task(ledger.run())
    while len(written) < len(streams) or time.monotonic() < began + 1.0:
        for stream in streams:
            stream.tokens.append(1)
        await asyncio.sleep(0.005)
    work.cancel()
    await asyncio.gather(work, return_exceptions=True)
    assert written.total() <= 10 + 110 * (time.monotonic() - began), "each had its turn, but not at every look"


async def test_a_stream_that_begins_while_the_clock_sleeps_is_written_when_it_wakes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    written: list[str] = []
    journal = SimpleNamespace(put=lambda key, *_, **__: written.append(key))
    stream = stream_of([])
    ledger = make_token_log(MemoryStore(), journal, lambda: 1, JournalSettings())
    ledger._now = lambda: 0.0
    slept: list[float] = []

    async def sleep(seconds: float) -> None:
        slept.append(seconds)
        if len(slept) == 2:
            raise asyncio.CancelledError
        ledger.follow(stream, sync=False)
        stream.tokens.append(1)

    monkeypatch.setattr(module, "asyncio", SimpleNamespace(sleep=sleep))
    with pytest.raises(asyncio.CancelledError):
        await ledger._flush_periodically()
    assert written == [KEYS.segment("r1", 1, 0)] and slept == [0.25, 0.25]
