"""After a process pause, a gateway checks that it owns its streams before it sends more tokens."""

import asyncio
from types import SimpleNamespace

import pytest

from infctl.adapters.memory_store import MemoryStore
from infctl.domain.ids import Epoch
from infctl.domain.request import events as ev
from infctl.domain.request.events import Break
from infctl.domain.request.replay import FinishHere
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records import StreamRecord
from infctl_daemon.gateway.journal import ownership as module
from infctl_daemon.gateway.journal.ownership import OwnershipCheck
from infctl_daemon.gateway.journal.writer import JournalWriter
from infctl_daemon.gateway.streams.fence import Fence
from tests.unit.gateway.delivery.test_readers import Reader, context, say, stream_of

KEY = Keys().stream("r1")


def record(owner: str, term: int) -> bytes:
    return encode(StreamRecord(stream="r1", owner=owner, term=term, attempt=1, state="DECODING", incarnation=7))


class Scene:
    """One stream of gateway `a` with one reader, and a clock that can jump."""

    def __init__(self, *, holds: bool = True) -> None:
        self.store = MemoryStore()
        self.stream = stream_of()
        self.reader = Reader("completion")
        self.time = 0.0
        self.stream.show(self.reader.part)
        self.stream.fence = Fence(KEY, "a", 7, 1, lambda term: self.stream.feed(ev.TermSeen(term)))
        self.heard = SimpleNamespace(awake_until=3.0, on_wake=None)
        gateway = context(now=lambda: self.time, limits=SimpleNamespace(lease_ttl=10.0))
        registry = SimpleNamespace(streams={"r1": self.stream})
        lease = SimpleNamespace(holds=holds)
        self.wake = OwnershipCheck(gateway, registry, self.heard, JournalWriter(self.store), lease)

    def frame(self, token: int) -> None:
        """As an attempt does it."""
        if self.time > self.heard.awake_until:
            self.heard.on_wake()
        say(self.stream, [token])

    def shown(self) -> list[int]:
        if self.reader.answer.error is None:
            self.reader.read()
        return self.reader.ids


async def a_moment() -> None:
    """A hundred turns of the loop, which take a tenth of a second at least: a busy machine makes them no fewer."""
    for _ in range(100):
        await asyncio.sleep(0.001)


async def test_after_a_pause_a_frame_waits_for_the_stores_word() -> None:
    scene = Scene()
    await scene.store.put(KEY, record("a", 1))
    scene.frame(65)
    scene.time = 13.0
    scene.frame(66)
    assert scene.shown() == [65]
    await a_moment()
    scene.frame(67)
    assert scene.shown() == [65, 66, 67] and scene.stream.buffer is None


async def test_what_the_store_said_before_a_second_pause_releases_nothing_after_it() -> None:
    scene = Scene()
    await scene.store.put(KEY, record("a", 1))
    answers: list[asyncio.Future[None]] = []
    look = scene.wake._journal.check_fences

    async def slow_look(fences: list[Fence]) -> None:
        await look(fences)
        answers.append(asyncio.get_running_loop().create_future())
        await answers[-1]

    scene.wake._journal.check_fences = slow_look  # type: ignore[method-assign,assignment]
    scene.time = 13.0
    scene.frame(65)
    await a_moment()
    scene.time = 26.0  # meanwhile another gateway took the stream; the old answer is what is read first
    await scene.store.put(KEY, record("b", 2))
    answers[0].set_result(None)
    await a_moment()
    assert scene.shown() == [] and len(answers) == 2
    answers[1].set_result(None)
    await a_moment()
    assert scene.shown() == [] and not scene.stream.state.owned


async def test_a_frame_after_a_second_pause_waits_for_a_new_word_too() -> None:
    scene = Scene()
    await scene.store.put(KEY, record("a", 1))
    asked: list[int] = []

    async def never(fences: list[Fence]) -> None:
        asked.append(len(fences))
        await asyncio.Event().wait()

    scene.wake._journal.check_fences = never  # type: ignore[method-assign,assignment]
    for moment in (13.0, 26.0):
        scene.time = moment
        scene.frame(65)
        await a_moment()
    assert asked == [1, 1] and scene.shown() == [], "the stream that was held already is asked for again"


async def test_who_was_taken_over_meanwhile_says_nothing_more() -> None:
    scene = Scene()
    await scene.store.put(KEY, record("b", 2))
    scene.frame(65)
    assert scene.shown() == [65]
    scene.time = 13.0
    scene.frame(66)
    await a_moment()
    scene.frame(67)
    assert scene.shown() == [65] and scene.stream.ended.is_set() and not scene.stream.state.owned


async def test_who_was_taken_over_does_not_tell_an_end_either_that_came_while_it_stood_still() -> None:
    scene = Scene()
    await scene.store.put(KEY, record("b", 2))
    scene.frame(65)
    assert scene.shown() == [65]
    scene.time = 13.0
    scene.frame(66)
    scene.stream.feed(ev.AttemptFinished(Epoch(1, 1), "a-1", "length", 2))
    await a_moment()
    assert scene.shown() == [65] and not scene.reader.end
    assert scene.reader.answer.error is not None, "its client is sent away, and comes back"
    late = Reader("completion")
    scene.stream.show(late.part, 1)
    assert late.answer.done.is_set() and late.answer.error, "nor does anybody wait here for that end"


async def test_a_store_that_does_not_answer_silences_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "CHECK_TIMEOUT", 0.05)
    scene = Scene()
    scene.store.unavailable = True
    scene.time = 13.0
    scene.frame(65)
    await a_moment()
    assert scene.shown() == [65]


@pytest.mark.parametrize(("owner", "term", "goes_on"), [("a", 1, True), ("b", 2, False)])
async def test_an_abort_that_we_did_not_send_is_followed_by_an_attempt_only_where_the_stream_is_ours(
    owner: str, term: int, goes_on: bool
) -> None:
    scene = Scene()
    heard: list[object] = []
    scene.stream._dispatcher.dispatch = lambda *_, **__: heard.append("dispatched") or FinishHere("length")
    await scene.store.put(KEY, record(owner, term))
    await scene.wake.confirm(scene.stream, ev.AttemptBroken(Epoch(1, 1), "a-1", Break.ABORTED, "Aborted"))
    assert bool(heard) is goes_on


async def test_without_a_store_and_a_lease_an_aborted_stream_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "TICK", 0.01)
    scene = Scene(holds=False)
    scene.store.unavailable = True
    scene.stream._dispatcher.dispatch = lambda *_, **__: FinishHere("length")
    event = ev.AttemptBroken(Epoch(1, 1), "a-1", Break.ABORTED, "Aborted")
    asked = asyncio.create_task(scene.wake.confirm(scene.stream, event))
    await asyncio.sleep(0.1)
    assert not asked.done() and not scene.stream.ended.is_set()
    scene.store.unavailable = False
    await asyncio.wait_for(asked, 20)
    assert scene.stream.ended.is_set()
