"""Which output stalls cause a failover, and which do not."""

from types import SimpleNamespace
from typing import Any

import pytest

from infctl.domain.ids import Epoch
from infctl_daemon.gateway.health import output_stall as module
from infctl_daemon.gateway.health.output_stall import OutputStallDetector
from infctl_daemon.gateway.routing.engine_client import _loads_decoder as read_loads
from infctl_daemon.gateway.routing.engine_load import EngineLoad
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.tokenizer.cache import TokenizerCache
from tests.support.clients.stream_client import until
from tests.unit.gateway.endpoint_records import record
from tests.unit.gateway.fake_streams import context


class Attempt(SimpleNamespace):
    __hash__ = object.__hash__  # type: ignore[assignment]


class Worker:
    """A worker `a-1` with three streams that are looked at each second."""

    def __init__(self, state: str = "ready", silent_steps: int = 0) -> None:
        self.time = 0.0
        self.steps = 0
        self.stalls = list[str]()
        self.schedulers = 1
        self.moved: list[int] = []
        self.table = SimpleNamespace(
            record=lambda launch: SimpleNamespace(state=state, silent_steps=silent_steps),
            quarantine=lambda launch, why, silent: True,
            release=lambda launch: None,
        )
        self.frame_at = {"a-1": 0.0}
        self.detector = OutputStallDetector(
            context(now=lambda: self.time),
            self.table,
            self,
            lambda launch, why, seconds, unreachable: self.stalls.append(why),
            lambda stream, launch, why, seconds: self.moved.append(stream.number),
        )
        self.attempts = [self.attempt(n) for n in range(3)]

    def attempt(self, number: int) -> Any:
        stream = SimpleNamespace(decoding=True, tokens=[7], number=number)
        return Attempt(stream=stream, epoch=Epoch(1, 1), launch="a-1")

    def run_second(self, *producing: int, waiting: int = 0, decodes: bool = True, prefilled: int = 0) -> None:
        self.time += 1.0
        self.steps += 30 * decodes
        for number in producing:
            self.attempts[number].stream.tokens += [7] * 30
            self.frame_at["a-1"] = self.time
        load = EngineLoad(self.time, 3, waiting, [float(self.steps)], prefilled)
        attempts = [attempt for number, attempt in enumerate(self.attempts) if number not in self.moved]
        self.detector.observe_load("a-1", [load] * self.schedulers, attempts)


async def test_single_stalled_stream_moves_alone() -> None:
    worker = Worker()
    for _ in range(8):
        worker.run_second(0, 1)
    assert worker.moved == [2] and worker.stalls == []


async def test_retracted_stream_is_no_stall() -> None:
    worker = Worker()
    for _ in range(60):
        worker.run_second(0, 1, waiting=1)
    assert worker.moved == [] and worker.stalls == []


async def test_silent_decode_is_a_stall_but_prefill_is_not() -> None:
    prefills = Worker()
    mute = Worker()
    for worker in (prefills, mute):
        worker.run_second(0, 1, 2)
    for _ in range(30):
        prefills.run_second(decodes=False, waiting=5)
    assert prefills.stalls == []
    for _ in range(4):
        mute.run_second()
    assert mute.stalls and mute.moved == []


async def test_silent_unfit_worker_is_stalled() -> None:
    worker = Worker(state="unfit")
    worker.run_second(0, 1, 2)
    worker.run_second(decodes=False)
    assert worker.stalls == []
    worker.run_second(decodes=False)
    assert len(worker.stalls) == 1


def test_load_without_decode_moments_is_read() -> None:
    (load,) = read_loads.decode(b'{"loads": [{"timestamp": 7.5, "decode_moments": null}]}').loads
    assert load.timestamp == 7.5 and load.decode_moments is None


async def test_slow_prefill_chunks_are_no_stall() -> None:
    worker = Worker("unfit")
    worker.run_second(0, 1, 2)
    for second in range(19):
        worker.run_second(decodes=False, prefilled=8192 * (1 + second // 2))
    assert worker.stalls == []


async def test_unfit_worker_stalls_when_prefill_stops() -> None:
    worker = Worker("unfit")
    worker.run_second(0, 1, 2)
    for chunk in range(1, 20):
        worker.run_second(decodes=False, prefilled=8192 * chunk)
    assert worker.stalls == []
    for _ in range(2):
        worker.run_second(decodes=False, prefilled=8192 * 19)
    assert len(worker.stalls) == 1


@pytest.mark.parametrize("before", [True, False], ids=["known before", "seen later"])
async def test_quarantine_expiry_keeps_other_reasons(before: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "QUARANTINE_SECONDS", 0.05)
    worker = Worker()
    worker.detector._table = table = RoutingTable(TokenizerCache())
    for group in "ab":
        table.put_endpoint(record(group, 1))
    if before:
        table.quarantine("a-1", "eof")
    worker.detector._on_output_lost("a-1", "no token for 3.0 s, and its scheduler goes on", 3.0)
    if not before:
        table.release("a-1")
        table.quarantine("a-1", "eof")
    worker.detector._on_output_lost("b-1", "no token for 3.0 s, and its scheduler goes on", 3.0)
    await until(lambda: "b-1" not in table.quarantined(), 20, "a rest ends by itself")
    assert table.quarantined() == {"a-1": "eof"}


TEN_SECONDS = 299  # silent steps


@pytest.mark.parametrize("schedulers", [1, 8])
@pytest.mark.parametrize("streams", [1, 3, 10])
async def test_stream_interval_is_no_stall(streams: int, schedulers: int) -> None:
    worker = Worker(silent_steps=TEN_SECONDS)
    worker.schedulers = schedulers
    worker.attempts = [worker.attempt(number) for number in range(streams)]
    for second in range(60):
        worker.run_second(*(number for number in range(streams) if number == second % 10))
    assert worker.moved == [] and worker.stalls == []


async def test_stream_interval_does_not_hide_lost_output() -> None:
    worker = Worker(silent_steps=TEN_SECONDS)
    worker.run_second(0, 1, 2)
    for _ in range(11):
        worker.run_second()
    assert worker.stalls == []
    worker.run_second()
    assert worker.stalls and worker.moved == []


async def test_stream_interval_does_not_hide_one_stalled_stream() -> None:
    worker = Worker(silent_steps=TEN_SECONDS)
    for _ in range(2):
        worker.run_second(0, 1)
        for _ in range(9):
            worker.run_second()
    assert worker.moved == [2] and worker.stalls == []


async def test_short_pause_between_frames_of_a_suspect_worker_is_no_stall() -> None:
    worker = Worker("suspect", silent_steps=TEN_SECONDS)
    for _ in range(5):
        worker.run_second()
    worker.run_second(decodes=False)
    assert worker.stalls == []


@pytest.mark.parametrize(("silent_steps", "unsent"), [(0, 0), (TEN_SECONDS, 30)])
async def test_unsent_tokens_follow_the_decode_steps(silent_steps: int, unsent: int) -> None:
    worker = Worker(silent_steps=silent_steps)
    worker.run_second(0)
    worker.run_second()
    assert worker.detector.unsent_tokens(worker.attempts[0]) == unsent
