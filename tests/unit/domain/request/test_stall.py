"""A worker is stalled only when its streams are silent and its heartbeat does not advance."""

import pytest

from infctl.domain.request.stall import OutputStall, StallVerdict, StreamStall, WorkerActivity

STALL = 2.0
BUSY = WorkerActivity(last_token=0.0).streams_now(3, 0.0).token(10.0).finish_probe(55.0, 10.0, STALL)[0]


def test_idle_worker_is_not_probed() -> None:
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
    assert BUSY.start_probe(12.0).finish_probe(value, 12.5, STALL)[1] is StallVerdict.FROZEN


def test_chunked_prefill_is_not_frozen() -> None:
    chunk = BUSY.finish_probe(56.0, 11.9, STALL)[0]
    assert chunk.start_probe(12.2).finish_probe(56.0, 12.2, STALL)[1] is StallVerdict.FINE
    assert chunk.start_probe(13.8).finish_probe(56.0, 13.8, STALL)[1] is StallVerdict.FINE
    assert chunk.start_probe(13.9).finish_probe(56.0, 13.9, STALL)[1] is StallVerdict.FROZEN


def test_a_heartbeat_that_moves_clears_a_silent_worker() -> None:
    activity, verdict = BUSY.start_probe(12.0).finish_probe(56.0, 12.5, STALL)
    assert verdict is StallVerdict.FINE
    assert (activity.heartbeat, activity.heartbeat_at, activity.asked_at) == (56.0, 12.5, None)
    assert activity.check(12.6, STALL) is StallVerdict.ASK, "still silent: the next probe decides anew"


def test_first_heartbeat_counts_as_progress() -> None:
    fresh = WorkerActivity(last_token=0.0).streams_now(1, 0.0).start_probe(2.0)
    assert fresh.finish_probe(55.0, 2.5, STALL)[1] is StallVerdict.FINE


def test_a_token_during_the_probe_clears_the_worker() -> None:
    assert BUSY.start_probe(12.0).token(12.2).finish_probe(None, 12.5, STALL)[1] is StallVerdict.FINE


def test_unrequested_probe_freezes_nothing() -> None:
    assert BUSY.finish_probe(None, 30.0, STALL)[1] is StallVerdict.FINE
    assert BUSY.finish_probe(55.0, 30.0, STALL)[1] is StallVerdict.FINE


def test_streams_that_all_left_during_the_probe_freeze_nothing() -> None:
    gone = BUSY.start_probe(12.0).streams_now(0, 12.1)
    assert gone.finish_probe(None, 12.5, STALL)[1] is StallVerdict.FINE
    assert gone.streams_now(1, 12.2).finish_probe(None, 12.5, STALL)[1] is StallVerdict.FINE


def test_idle_time_is_not_silence() -> None:
    idle = BUSY.streams_now(0, 11.0)
    assert idle.streams_now(1, 60.0).check(61.9, STALL) is StallVerdict.FINE
    assert idle.streams_now(1, 60.0).check(62.0, STALL) is StallVerdict.ASK


def test_new_stream_does_not_reset_silence() -> None:
    assert BUSY.streams_now(4, 11.5).check(12.0, STALL) is StallVerdict.ASK


def test_any_token_resets_silence() -> None:
    assert BUSY.token(11.9).check(13.8, STALL) is StallVerdict.FINE


def poll_without_frames(output: OutputStall, count: int, *, decodes: int = 30, decoding: int = 1) -> OutputStall:
    """So many looks, a second apart, at which nothing had come."""
    for _ in range(count):
        output = output.after_poll(output.steps + decodes, output.frame_at, decoding)
    return output


AFTER_FRAME = OutputStall().after_poll(100.0, 10.0, 1)


def test_decoding_without_frames_is_output_stall() -> None:
    assert not poll_without_frames(AFTER_FRAME, 1).is_stalled(20.0, STALL)
    assert poll_without_frames(AFTER_FRAME, 2).is_stalled(13.0, STALL) and not poll_without_frames(
        AFTER_FRAME, 2
    ).is_stalled(12.9, STALL)


def test_prefill_or_queue_is_no_output_stall() -> None:
    assert not poll_without_frames(AFTER_FRAME, 50, decodes=0).is_stalled(60.0, STALL), (
        "others are prefilled: no step is a decode step"
    )
    assert not poll_without_frames(AFTER_FRAME, 50, decoding=0).is_stalled(60.0, STALL), "ours wait, others are decoded"


def test_idle_engine_with_open_streams_is_output_stall() -> None:
    lost = AFTER_FRAME
    for _ in range(2):
        lost = lost.after_poll(AFTER_FRAME.steps, AFTER_FRAME.frame_at, 1, idle=True)
    assert lost.is_stalled(13.0, STALL)


def test_rare_frames_raise_threshold() -> None:
    seldom = poll_without_frames(AFTER_FRAME, 3).after_poll(500.0, 14.0, 1)
    assert not poll_without_frames(seldom, 7).is_stalled(60.0, STALL) and poll_without_frames(seldom, 8).is_stalled(
        60.0, STALL
    )


def poll_without_tokens(stall: StreamStall, seconds: int, *, others: bool = True) -> StreamStall:
    """A look each second, without a token of the stream."""
    for n in range(1, seconds + 1):
        stall = stall.after_poll(stall.committed, others, n)
    return stall


def test_stream_stalls_while_others_advance() -> None:
    began = StreamStall(7, 0.0)
    assert not poll_without_tokens(began, 4).stalled(4.9, STALL) and poll_without_tokens(began, 5).stalled(5.0, STALL)
    assert not poll_without_tokens(began, 5).after_poll(8, True, 6.0).stalled(60.0, STALL), "a token clears it"


def test_no_stream_stall_while_none_advances() -> None:
    starved = poll_without_tokens(poll_without_tokens(StreamStall(7, 0.0), 3), 30, others=False)
    assert not starved.stalled(60.0, STALL)
