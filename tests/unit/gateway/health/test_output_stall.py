"""Which output stalls cause a failover, and which do not."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from infctl.domain.ids import Epoch
from infctl_daemon.gateway.health import output_stall as module
from infctl_daemon.gateway.health.output_stall import OutputStallDetector
from infctl_daemon.gateway.routing.engine_client import _loads as read_loads
from infctl_daemon.gateway.routing.engine_load import EngineLoad
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.tokenizer.cache import TokenizerCache
from tests.support.clients.stream_client import until
from tests.unit.gateway.delivery.test_readers import context


class Attempt(SimpleNamespace):
    __hash__ = object.__hash__  # type: ignore[assignment]


class World:
    """A worker `a-1` with three streams that are looked at each second."""

    def __init__(self, state: str = "ready", silent_steps: int = 0) -> None:
        self.time = 0.0
        self.steps = 0
        self.left = list[str]()
        self.schedulers = 1
        self.moved: list[int] = []
        self.table = SimpleNamespace(
            record=lambda launch: SimpleNamespace(state=state, silent_steps=silent_steps),
            quarantine=lambda launch, why, silent: True,
            release=lambda launch: None,
        )
        self.last = {"a-1": 0.0}
        self.muted = OutputStallDetector(
            context(now=lambda: self.time),
            self.table,
            self,
            lambda launch, why, seconds, unreachable: self.left.append(why),
        )
        self.attempts = [self.attempt(n) for n in range(3)]

    def attempt(self, number: int) -> Any:
        stream = SimpleNamespace(decoding=True, tokens=[7], feed=lambda event: self.moved.append(number))
        return Attempt(stream=stream, epoch=Epoch(1, 1), launch="a-1")

    def second(self, *speak: int, waiting: int = 0, decodes: bool = True, prefilled: int = 0) -> None:
        self.time += 1.0
        self.steps += 30 * decodes
        for number in speak:
            self.attempts[number].stream.tokens += [7] * 30
            self.last["a-1"] = self.time
        load = EngineLoad(self.time, 3, waiting, [float(self.steps)], prefilled)
        attempts = [attempt for number, attempt in enumerate(self.attempts) if number not in self.moved]
        self.muted.observe_load("a-1", [load] * self.schedulers, attempts)


async def test_one_stream_that_stands_still_among_others_leaves_alone() -> None:
    world = World()
    for _ in range(8):
        world.second(0, 1)
    assert world.moved == [2] and world.left == []


async def test_streams_that_were_put_back_into_the_queue_are_waited_for() -> None:
    world = World()
    for _ in range(60):
        world.second(0, 1, waiting=1)
    assert world.moved == [] and world.left == []


async def test_a_worker_that_decodes_and_says_nothing_is_left_by_all_and_one_that_prefills_is_not() -> None:
    prefills = World()
    mute = World()
    for world in (prefills, mute):
        world.second(0, 1, 2)
    for _ in range(30):
        prefills.second(decodes=False, waiting=5)
    assert prefills.left == []
    for _ in range(4):
        mute.second()
    assert mute.left and mute.moved == []


async def test_silence_and_a_daemon_without_an_answer_are_two_witnesses() -> None:
    world = World(state="unfit")
    world.second(0, 1, 2)
    world.second(decodes=False)
    assert world.left == []
    world.second(decodes=False)
    assert len(world.left) == 1


def test_an_engine_that_has_not_decoded_yet_has_a_heartbeat_all_the_same() -> None:
    (load,) = read_loads.decode(b'{"loads": [{"timestamp": 7.5, "decode_moments": null}]}').loads
    assert load.timestamp == 7.5 and load.decode_moments is None


async def test_a_doubted_worker_with_chunks_of_two_seconds_is_not_left() -> None:
    world = World("unfit")
    world.second(0, 1, 2)
    for second in range(19):
        world.second(decodes=False, prefilled=8192 * (1 + second // 2))
    assert world.left == []


async def test_a_doubted_worker_that_prefills_is_left_only_when_that_stands_still() -> None:
    world = World("unfit")
    world.second(0, 1, 2)
    for chunk in range(1, 20):
        world.second(decodes=False, prefilled=8192 * chunk)
    assert world.left == []
    for _ in range(2):
        world.second(decodes=False, prefilled=8192 * 19)
    assert len(world.left) == 1


@pytest.mark.parametrize("before", [True, False], ids=["known before", "seen later"])
async def test_the_end_of_a_mute_workers_rest_does_not_let_it_in_where_something_else_speaks_against_it(
    before: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "QUARANTINE_SECONDS", 0.05)
    world = World()
    world.muted._table = table = RoutingTable(TokenizerCache())
    if before:
        table.quarantine("a-1", "eof")
    world.muted._output_lost("a-1", "no token for 3.0 s, and its scheduler goes on", 3.0)
    if not before:
        table.release("a-1")
        table.quarantine("a-1", "eof")
    world.muted._output_lost("b-1", "no token for 3.0 s, and its scheduler goes on", 3.0)
    await until(lambda: "b-1" not in table.quarantined(), 20, "a rest ends by itself")
    assert table.quarantined() == {"a-1": "eof"}


TEN_SECONDS = 299  # silent steps


@pytest.mark.parametrize("schedulers", [1, 8])
@pytest.mark.parametrize("streams", [1, 3, 10])
async def test_stream_interval_is_no_stall(streams: int, schedulers: int) -> None:
    worker = World(silent_steps=TEN_SECONDS)
    worker.schedulers = schedulers
    worker.attempts = [worker.attempt(number) for number in range(streams)]
    for second in range(60):
        worker.second(*(number for number in range(streams) if number == second % 10))
    assert worker.moved == [] and worker.left == []


async def test_stream_interval_does_not_hide_lost_output() -> None:
    worker = World(silent_steps=TEN_SECONDS)
    worker.second(0, 1, 2)
    for _ in range(11):
        worker.second()
    assert worker.left == []
    worker.second()
    assert worker.left and worker.moved == []


async def test_stream_interval_does_not_hide_one_stalled_stream() -> None:
    worker = World(silent_steps=TEN_SECONDS)
    for _ in range(2):
        worker.second(0, 1)
        for _ in range(9):
            worker.second()
    assert worker.moved == [2] and worker.left == []


async def test_short_pause_between_frames_of_a_suspect_worker_is_no_stall() -> None:
    worker = World("suspect", silent_steps=TEN_SECONDS)
    for _ in range(5):
        worker.second()
    worker.second(decodes=False)
    assert worker.left == []


@pytest.mark.parametrize(("silent_steps", "unsent"), [(0, 0), (TEN_SECONDS, 30)])
async def test_unsent_tokens_follow_the_decode_steps(silent_steps: int, unsent: int) -> None:
    worker = World(silent_steps=silent_steps)
    worker.second(0)
    worker.second()
    assert worker.muted.unsent_tokens(worker.attempts[0]) == unsent
