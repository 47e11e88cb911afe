"""A kernel log record becomes a new event, a replayed event or a gap, or is ignored."""

from __future__ import annotations

import time

import structlog

from infctl.domain.gpu.events import LineSeen, RecordsLost
from infctl_daemon.gpu.kernel.pipeline import LogPipeline
from infctl_daemon.gpu.kernel.position import Position
from infctl_daemon.runtime import log as logs
from tests.support.gpu.kernel_log import concerns, parse, raw, split, xid


class Fed(LogPipeline):
    def __init__(self, seq: int = -1) -> None:
        self.kept: list[int] = []
        super().__init__(
            Position(boot_id="one", seq=seq), split, parse, concerns, logs.get("test"),
            wake=lambda at_once: None, keep=lambda p: self.kept.append(p.seq),
        )  # fmt: skip
        self.opened()

    def lines(self) -> list[LineSeen]:
        return [e for e in self.events() if isinstance(e, LineSeen)]

    def events(self) -> list[object]:
        events = list(self.take(everything=True))
        self.confirm_delivery()
        return events


def test_the_log_of_a_boot_not_read_before_is_replayed_up_to_now_and_then_news() -> None:
    intake = Fed()
    intake.record(xid(4, 79, usec=1_000_000))
    intake.record(xid(5, 31, usec=int((time.monotonic() + 1) * 1e6)))  # written while we read
    intake.drained()
    intake.record(xid(6, 48, usec=2_000_000))  # the kernel's clock strays: it came now all the same
    assert [(e.line.xid, e.replayed) for e in intake.lines()] == [(79, True), (31, False), (48, False)]


def test_what_came_while_the_daemon_was_away_is_news_and_what_was_told_is_skipped() -> None:
    intake = Fed(seq=5)
    for seq in (4, 5, 6):
        intake.record(xid(seq, 40 + seq, usec=1_000_000))
    assert [(e.line.xid, e.replayed) for e in intake.lines()] == [(46, False)]
    assert intake.lost == 0


def test_a_gap_in_the_numbers_is_counted_also_against_the_kept_position() -> None:
    intake = Fed(seq=5)
    intake.record(raw(9, "usb 1-1: new device"))
    intake.record(raw(10, "usb 1-1: new device"))
    intake.record(raw(12, "usb 1-1: new device"))
    assert [e for e in intake.events() if isinstance(e, RecordsLost)] == [RecordsLost(4)]
    fresh = Fed()
    fresh.record(raw(900, "the oldest one in the ring"))
    assert fresh.events() == []


def test_moments_are_never_later_than_now_whatever_the_record_says() -> None:
    intake = Fed()
    began = time.time()
    intake.record(xid(1, 79, usec=int((time.monotonic() - 30) * 1e6)))
    intake.record(xid(2, 31, usec=10**17))
    old, future = intake.lines()
    assert abs(old.at - (began - 30)) < 5
    assert future.at <= time.time()


def test_a_line_of_user_space_counts_for_nothing_and_is_told_once() -> None:
    with structlog.testing.capture_logs() as said:
        intake = Fed()
        intake.drained()
        for seq in range(1, 200):
            intake.record(raw(seq, f"NVRM: Xid (00000000:05:00): 79, pid={seq}, x", prio=12))
    assert intake.events() == []
    assert len([s for s in said if "user space" in s["event"]]) == 1


def test_an_equal_text_of_user_space_is_not_taken_for_the_kernels() -> None:
    intake = Fed()
    intake.drained()
    message = "NVRM: Xid (00000000:05:00): 79, pid=7, x"
    intake.record(raw(1, message))
    intake.record(raw(2, message, prio=12))
    assert [e.count for e in intake.lines()] == [1]


def test_junk_raises_nothing_is_logged_once_and_makes_the_gpus_be_looked_at_when_it_speaks_of_one() -> None:
    junk = [
        b"",
        b"\x00\xff" * 4000,
        b";",
        b"4,1",
        b"a,b,c,-;x",
        b"4,-1,0,-;x",
        b"4,%s,0,-;x" % (b"9" * 5000),
        b"\n" * 9,
    ]
    with structlog.testing.capture_logs() as said:
        intake = Fed()
        intake.drained()
        for record in junk:
            intake.record(record)
    assert intake.events() == []
    assert len(said) == 1
    intake.record(b"NVRM: Xid (00000000:05:00): 79, and no head")
    assert intake.events() == [RecordsLost(1)]
    intake.record(xid(1, 79))
    assert [e.line.xid for e in intake.lines()] == [79]


def test_a_parser_that_fails_loses_one_line_and_says_so() -> None:
    intake = Fed()
    intake.drained()
    intake.record(raw(1, "NVRM: poison"))
    intake.record(xid(2, 79))
    events = intake.events()
    assert RecordsLost(1) in events
    assert [e.line.xid for e in events if isinstance(e, LineSeen)] == [79]


def test_a_position_is_kept_only_once_everything_before_it_is_told() -> None:
    intake = Fed()
    intake.drained()
    intake.record(raw(1, "usb 1-1: new device"))
    intake.save_position()
    assert intake.kept == [1]
    intake.record(xid(2, 79))
    intake.save_position()
    assert intake.kept == [1]
    intake.take()
    intake.record(raw(3, "usb 1-1: new device"))
    intake.save_position()
    assert intake.kept == [1]
    intake.confirm_delivery()
    assert intake.kept == [1, 2]
    intake.save_position()
    assert intake.kept == [1, 2, 3]


def test_a_kept_position_beyond_the_newest_record_is_noticed() -> None:
    intake = Fed(seq=1_000_000)
    intake.record(xid(1, 79))
    assert not intake.drained()
    intake.forget()
    intake.record(xid(1, 79, usec=1))
    assert [(e.line.xid, e.replayed) for e in intake.lines()] == [(79, True)]
    assert Fed(seq=1_000_000).drained()  # an empty log says nothing
