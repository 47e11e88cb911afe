"""A worker is stalled only when its streams are silent and its heartbeat does not advance."""

from __future__ import annotations

import pytest

from infctl.domain.request.stall import OutputStall, StallVerdict, StreamStall, WorkerActivity

STALL = 2.0
BUSY = WorkerActivity(last_token=0.0).streams_now(3, 0.0).token(10.0).beat(55.0, 10.0, STALL)[0]


def test_a_worker_without_streams_is_never_asked() -> None:
    assert WorkerActivity(last_token=0.0).check(1e9, STALL) is StallVerdict.FINE


@pytest.mark.parametrize(
    ("now", "verdict"), [(11.0, StallVerdict.FINE), (11.99, StallVerdict.FINE), (12.0, StallVerdict.ASK)]
)
def test_silence_for_the_stall_time_asks_for_the_heartbeat(now: float, verdict: StallVerdict) -> None:
    assert BUSY.check(now, STALL) is verdict


def test_silence_alone_never_freezes() -> None:
    assert BUSY.check(1e6, STALL) is StallVerdict.ASK


@pytest.mark.parametrize("value", [55.0, None], ids=["stands still", "does not answer"])
def test_silence_and_a_heartbeat_that_does_not_move_is_frozen(value: float | None) -> None:
    assert BUSY.asked(12.0).beat(value, 12.5, STALL)[1] is StallVerdict.FROZEN


def test_a_heartbeat_that_moves_once_for_each_long_chunk_of_a_prefill_is_not_frozen() -> None:
    chunk = BUSY.beat(56.0, 11.9, STALL)[0]
    assert chunk.asked(12.2).beat(56.0, 12.2, STALL)[1] is StallVerdict.FINE
    assert chunk.asked(13.8).beat(56.0, 13.8, STALL)[1] is StallVerdict.FINE
    assert chunk.asked(13.9).beat(56.0, 13.9, STALL)[1] is StallVerdict.FROZEN


def test_a_heartbeat_that_moves_clears_a_silent_worker() -> None:
    pulse, verdict = BUSY.asked(12.0).beat(56.0, 12.5, STALL)
    assert verdict is StallVerdict.FINE
    assert (pulse.heartbeat, pulse.heartbeat_at, pulse.asked_at) == (56.0, 12.5, None)
    assert pulse.check(12.6, STALL) is StallVerdict.ASK, "still silent: the next probe decides anew"


def test_a_first_heartbeat_is_compared_with_nothing() -> None:
    fresh = WorkerActivity(last_token=0.0).streams_now(1, 0.0).asked(2.0)
    assert fresh.beat(55.0, 2.5, STALL)[1] is StallVerdict.FINE


def test_a_token_during_the_probe_clears_the_worker() -> None:
    assert BUSY.asked(12.0).token(12.2).beat(None, 12.5, STALL)[1] is StallVerdict.FINE


def test_a_probe_that_nobody_asked_for_freezes_nothing() -> None:
    assert BUSY.beat(None, 30.0, STALL)[1] is StallVerdict.FINE
    assert BUSY.beat(55.0, 30.0, STALL)[1] is StallVerdict.FINE


def test_streams_that_all_left_during_the_probe_freeze_nothing() -> None:
    gone = BUSY.asked(12.0).streams_now(0, 12.1)
    assert gone.beat(None, 12.5, STALL)[1] is StallVerdict.FINE
    assert gone.streams_now(1, 12.2).beat(None, 12.5, STALL)[1] is StallVerdict.FINE


def test_the_silence_of_an_idle_worker_does_not_count_against_its_first_stream() -> None:
    idle = BUSY.streams_now(0, 11.0)
    assert idle.streams_now(1, 60.0).check(61.9, STALL) is StallVerdict.FINE
    assert idle.streams_now(1, 60.0).check(62.0, STALL) is StallVerdict.ASK


def test_a_stream_that_joins_a_silent_worker_does_not_make_it_fresh() -> None:
    assert BUSY.streams_now(4, 11.5).check(12.0, STALL) is StallVerdict.ASK


def test_one_stream_that_moves_speaks_for_all() -> None:
    assert BUSY.token(11.9).check(13.8, STALL) is StallVerdict.FINE


def looks(output: OutputStall, count: int, *, decodes: int = 30, speaking: int = 1) -> OutputStall:
    """So many looks, a second apart, at which nothing had come."""
    for _ in range(count):
        output = output.looked(output.steps + decodes, output.heard, speaking)
    return output


HEARD = OutputStall().looked(100.0, 10.0, 1)


def test_a_worker_that_decodes_and_says_nothing_is_muted_after_some_looks() -> None:
    assert not looks(HEARD, 1).muted(20.0, STALL)
    assert looks(HEARD, 2).muted(13.0, STALL) and not looks(HEARD, 2).muted(12.9, STALL)


def test_neither_a_prefill_nor_a_queue_is_silence_of_what_is_decoded() -> None:
    assert not looks(HEARD, 50, decodes=0).muted(60.0, STALL), "others are prefilled: no step is a decode step"
    assert not looks(HEARD, 50, speaking=0).muted(60.0, STALL), "ours wait, others are decoded"


def test_an_engine_that_has_nothing_to_do_has_lost_the_streams_that_it_decoded() -> None:
    lost = HEARD
    for _ in range(2):
        lost = lost.looked(HEARD.steps, HEARD.heard, 1, idle=True)
    assert lost.muted(13.0, STALL)


def test_a_worker_that_always_speaks_seldom_is_given_more_time() -> None:
    seldom = looks(HEARD, 3).looked(500.0, 14.0, 1)
    assert not looks(seldom, 7).muted(60.0, STALL) and looks(seldom, 8).muted(60.0, STALL)


def stands(still: StreamStall, seconds: int, *, others: bool = True) -> StreamStall:
    """A look each second, without a token of the stream."""
    for n in range(1, seconds + 1):
        still = still.looked(still.committed, others, n)
    return still


def test_a_stream_that_stands_still_while_others_go_on_is_stalled() -> None:
    began = StreamStall(7, 0.0)
    assert not stands(began, 4).stalled(4.9, STALL) and stands(began, 5).stalled(5.0, STALL)
    assert not stands(began, 5).looked(8, True, 6.0).stalled(60.0, STALL), "a token clears it"


def test_while_nobody_goes_on_no_single_stream_is_stalled() -> None:
    starved = stands(stands(StreamStall(7, 0.0), 3), 30, others=False)
    assert not starved.stalled(60.0, STALL)
