"""When an engine's heartbeat counts as stalled."""

from infctl.domain.group.heartbeat import Heartbeat


def after_polls(*polls: tuple[float, tuple[float, ...] | None]) -> Heartbeat:
    heartbeat = Heartbeat(stall=2.0)
    for now, stamps in polls:
        heartbeat = heartbeat.polled(stamps, now)
    return heartbeat


def test_a_moving_stamp_is_never_suspect() -> None:
    heartbeat = after_polls(*((float(t), (100.0 + t,)) for t in range(10)))
    assert not heartbeat.suspect(9.5)


def test_two_stalled_polls_make_suspect() -> None:
    heartbeat = after_polls((1.0, (5.0,)), (2.0, (5.0,)), (3.0, (5.0,)))
    assert heartbeat.suspect(3.0)
    assert not heartbeat.suspect(2.9)
    assert "2.0 s" in heartbeat.evidence(3.0)


def test_one_poll_proves_nothing_however_late_it_comes() -> None:
    """A daemon that was frozen itself finds an old stamp once; the next poll tells."""
    heartbeat = after_polls((1.0, (5.0,)), (60.0, (5.0,)))
    assert not heartbeat.suspect(60.0)
    heartbeat = heartbeat.polled((6.0,), 61.0)
    assert not heartbeat.suspect(61.0)


def test_failed_poll_counts_as_stall() -> None:
    heartbeat = Heartbeat(stall=2.0)
    heartbeat = heartbeat.polled((5.0,), 1.0)
    heartbeat = heartbeat.polled(None, 2.0, "/v1/loads: no answer within 0.5 s")
    heartbeat = heartbeat.polled(None, 3.5, "/v1/loads: no answer within 0.5 s")
    assert heartbeat.suspect(3.5)
    assert "no answer" in heartbeat.evidence(3.5)


def test_every_rank_has_to_move() -> None:
    heartbeat = after_polls((1.0, (5.0, 7.0)), (2.0, (5.0, 8.0)), (3.0, (5.0, 9.0)))
    assert heartbeat.suspect(3.0)
    heartbeat = heartbeat.polled((6.0, 10.0), 4.0)
    assert not heartbeat.suspect(4.0)


def test_missing_timestamps_make_suspect() -> None:
    assert after_polls((1.0, ()), (2.0, ()), (3.0, ())).suspect(3.0)


def test_the_engines_clock_may_jump_backwards() -> None:
    heartbeat = after_polls((1.0, (1000.0,)), (2.0, (5.0,)), (3.0, (6.0,)))
    assert not heartbeat.suspect(3.0)
