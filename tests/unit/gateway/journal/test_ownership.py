"""After a process pause, a gateway checks that it owns its streams before it sends more tokens."""

import asyncio
from types import SimpleNamespace

import pytest

from infctl.domain.ids import Epoch
from infctl.domain.request import events as ev
from infctl.domain.request.events import Break
from infctl.domain.request.replay import FinishHere
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import StreamRecord
from infctl_daemon.gateway.journal import ownership as module
from infctl_daemon.gateway.journal.ownership import OwnershipCheck
from infctl_daemon.gateway.journal.writer import JournalWriter
from infctl_daemon.gateway.streams.fence import Fence
from tests.support.store.memory_store import MemoryStore
from tests.unit.gateway.fake_streams import Reader, context, feed_tokens, stream_of

KEY = Keys().stream("r1")


def record(owner: str, term: int) -> bytes:
    return encode(StreamRecord(stream="r1", owner=owner, term=term, attempt=1, state="DECODING", incarnation=7))


class Gateway:
    """One stream of gateway `a` with one reader, and a clock that can jump."""

    def __init__(self, *, holds: bool = True) -> None:
        self.store = MemoryStore()
        self.stream = stream_of()
        self.reader = Reader("completion")
        self.time = 0.0
        self.stream.subscribe(self.reader.part)
        self.stream.fence = Fence(KEY, "a", 7, 1, lambda term: self.stream.feed(ev.TermSeen(term)))
        self.last_seen = SimpleNamespace(awake_until=3.0)
        gateway_context = context(now=lambda: self.time, limits=SimpleNamespace(lease_ttl=10.0), pauses=0)
        registry = SimpleNamespace(streams={"r1": self.stream})
        lease = SimpleNamespace(holds=holds)
        self.ownership = OwnershipCheck(gateway_context, registry, self.last_seen, JournalWriter(self.store), lease)

    def frame(self, token: int) -> None:
        """As an attempt does it."""
        if self.time > self.last_seen.awake_until:
            self.ownership.on_pause()
        feed_tokens(self.stream, [token])

    def delivered_ids(self) -> list[int]:
        if self.reader.answer.error is None:
            self.reader.read()
        return self.reader.ids


async def run_loop() -> None:
    """A hundred turns of the loop, which take a tenth of a second at least: a busy machine makes them no fewer."""
    for _ in range(100):
        await asyncio.sleep(0.001)


async def test_pause_holds_frames_until_ownership_is_confirmed() -> None:
    gateway = Gateway()
    await gateway.store.put(KEY, record("a", 1))
    gateway.frame(65)
    gateway.time = 13.0
    gateway.frame(66)
    assert gateway.delivered_ids() == [65]
    await run_loop()
    gateway.frame(67)
    assert gateway.delivered_ids() == [65, 66, 67] and gateway.stream.buffer is None


async def test_second_pause_discards_the_earlier_check() -> None:
    gateway = Gateway()
    await gateway.store.put(KEY, record("a", 1))
    answers: list[asyncio.Future[None]] = []
    check_fences = gateway.ownership._journal.check_fences

    async def slow_check(fences: list[Fence]) -> None:
        await check_fences(fences)
        answers.append(asyncio.get_running_loop().create_future())
        await answers[-1]

    gateway.ownership._journal.check_fences = slow_check  # type: ignore[method-assign,assignment]
    gateway.time = 13.0
    gateway.frame(65)
    await run_loop()
    gateway.time = 26.0  # meanwhile another gateway took the stream; the old answer is what is read first
    await gateway.store.put(KEY, record("b", 2))
    answers[0].set_result(None)
    await run_loop()
    assert gateway.delivered_ids() == [] and len(answers) == 2
    answers[1].set_result(None)
    await run_loop()
    assert gateway.delivered_ids() == [] and not gateway.stream.state.owned


async def test_second_pause_starts_a_new_check() -> None:
    gateway = Gateway()
    await gateway.store.put(KEY, record("a", 1))
    fence_counts: list[int] = []

    async def never(fences: list[Fence]) -> None:
        fence_counts.append(len(fences))
        await asyncio.Event().wait()

    gateway.ownership._journal.check_fences = never  # type: ignore[method-assign,assignment]
    for moment in (13.0, 26.0):
        gateway.time = moment
        gateway.frame(65)
        await run_loop()
    assert fence_counts == [1, 1] and gateway.delivered_ids() == [], (
        "the stream that was held already is asked for again"
    )


async def test_takeover_during_pause_stops_output() -> None:
    gateway = Gateway()
    await gateway.store.put(KEY, record("b", 2))
    gateway.frame(65)
    assert gateway.delivered_ids() == [65]
    gateway.time = 13.0
    gateway.frame(66)
    await run_loop()
    gateway.frame(67)
    assert gateway.delivered_ids() == [65] and gateway.stream.ended.is_set() and not gateway.stream.state.owned


async def test_takeover_during_pause_hides_the_end() -> None:
    gateway = Gateway()
    await gateway.store.put(KEY, record("b", 2))
    gateway.frame(65)
    assert gateway.delivered_ids() == [65]
    gateway.time = 13.0
    gateway.frame(66)
    gateway.stream.feed(ev.AttemptFinished(Epoch(1, 1), "a-1", "length", 2))
    await run_loop()
    assert gateway.delivered_ids() == [65] and not gateway.reader.end
    assert gateway.reader.answer.error is not None, "its client is sent away, and comes back"
    late = Reader("completion")
    gateway.stream.subscribe(late.part, 1)
    assert late.answer.done.is_set() and late.answer.error, "nor does anybody wait here for that end"


async def test_store_outage_releases_held_frames(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "CHECK_TIMEOUT", 0.05)
    gateway = Gateway()
    gateway.store.unavailable = True
    gateway.time = 13.0
    gateway.frame(65)
    await run_loop()
    assert gateway.delivered_ids() == [65]


@pytest.mark.parametrize(("owner", "term", "goes_on"), [("a", 1, True), ("b", 2, False)])
async def test_unexpected_abort_is_retried_only_by_the_owner(owner: str, term: int, goes_on: bool) -> None:
    gateway = Gateway()
    dispatches: list[object] = []
    gateway.stream._dispatcher.dispatch = lambda *_, **__: dispatches.append("dispatched") or FinishHere("length")
    await gateway.store.put(KEY, record(owner, term))
    await gateway.ownership.confirm(gateway.stream, ev.AttemptBroken(Epoch(1, 1), "a-1", Break.ABORTED, "Aborted"))
    assert bool(dispatches) is goes_on


async def test_aborted_stream_waits_without_store_and_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "TICK_SECONDS", 0.01)
    gateway = Gateway(holds=False)
    gateway.store.unavailable = True
    gateway.stream._dispatcher.dispatch = lambda *_, **__: FinishHere("length")
    event = ev.AttemptBroken(Epoch(1, 1), "a-1", Break.ABORTED, "Aborted")
    confirmation = asyncio.create_task(gateway.ownership.confirm(gateway.stream, event))
    await asyncio.sleep(0.1)
    assert not confirmation.done() and not gateway.stream.ended.is_set()
    gateway.store.unavailable = False
    await asyncio.wait_for(confirmation, 20)
    assert gateway.stream.ended.is_set()
