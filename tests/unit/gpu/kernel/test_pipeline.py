"""A kernel log record becomes a new event, a replayed event or a gap, or is ignored."""

import time

import structlog

from infctl.domain.gpu.events import LineSeen, RecordsLost
from infctl_daemon.gpu.kernel.pipeline import LogPipeline
from infctl_daemon.gpu.kernel.position import Position
from infctl_daemon.runtime import log as logs
from tests.support.gpu.kernel_log import concerns, parse, raw, split, xid


class RecordingPipeline(LogPipeline):
    def __init__(self, seq: int = -1) -> None:
        self.saved: list[int] = []
        super().__init__(
            Position(boot_id="one", seq=seq), split, parse, concerns, logs.get("test"),
            wake=lambda at_once: None, offer_position=lambda p: self.saved.append(p.seq),
        )  # fmt: skip
        self.opened()

    def lines(self) -> list[LineSeen]:
        return [e for e in self.events() if isinstance(e, LineSeen)]

    def events(self) -> list[object]:
        events = list(self.take(everything=True))
        self.confirm_delivery()
        return events


def test_backlog_of_new_boot_is_replayed() -> None:
    pipeline = RecordingPipeline()
    pipeline.record(xid(4, 79, usec=1_000_000))
    pipeline.record(xid(5, 31, usec=int((time.monotonic() + 1) * 1e6)))  # written while we read
    pipeline.drained()
    pipeline.record(xid(6, 48, usec=2_000_000))  # the kernel's clock strays: it came now all the same
    assert [(e.line.xid, e.replayed) for e in pipeline.lines()] == [(79, True), (31, False), (48, False)]


def test_restart_skips_delivered_records() -> None:
    pipeline = RecordingPipeline(seq=5)
    for seq in (4, 5, 6):
        pipeline.record(xid(seq, 40 + seq, usec=1_000_000))
    assert [(e.line.xid, e.replayed) for e in pipeline.lines()] == [(46, False)]
    assert pipeline.lost == 0


def test_sequence_gaps_are_counted() -> None:
    pipeline = RecordingPipeline(seq=5)
    pipeline.record(raw(9, "usb 1-1: new device"))
    pipeline.record(raw(10, "usb 1-1: new device"))
    pipeline.record(raw(12, "usb 1-1: new device"))
    assert [e for e in pipeline.events() if isinstance(e, RecordsLost)] == [RecordsLost(4)]
    fresh = RecordingPipeline()
    fresh.record(raw(900, "the oldest one in the ring"))
    assert fresh.events() == []


def test_timestamps_are_never_in_the_future() -> None:
    pipeline = RecordingPipeline()
    began = time.time()
    pipeline.record(xid(1, 79, usec=int((time.monotonic() - 30) * 1e6)))
    pipeline.record(xid(2, 31, usec=10**17))
    old, future = pipeline.lines()
    assert abs(old.at - (began - 30)) < 5
    assert future.at <= time.time()


def test_forged_lines_are_ignored_and_logged_once() -> None:
    with structlog.testing.capture_logs() as log_entries:
        pipeline = RecordingPipeline()
        pipeline.drained()
        for seq in range(1, 200):
            pipeline.record(raw(seq, f"NVRM: Xid (00000000:05:00): 79, pid={seq}, x", prio=12))
    assert pipeline.events() == []
    assert len([s for s in log_entries if "user space" in s["event"]]) == 1


def test_an_equal_text_of_user_space_is_not_taken_for_the_kernels() -> None:
    pipeline = RecordingPipeline()
    pipeline.drained()
    message = "NVRM: Xid (00000000:05:00): 79, pid=7, x"
    pipeline.record(raw(1, message))
    pipeline.record(raw(2, message, prio=12))
    assert [e.count for e in pipeline.lines()] == [1]


def test_junk_is_logged_once() -> None:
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
    with structlog.testing.capture_logs() as log_entries:
        pipeline = RecordingPipeline()
        pipeline.drained()
        for record in junk:
            pipeline.record(record)
    assert pipeline.events() == []
    assert len(log_entries) == 1
    pipeline.record(b"NVRM: Xid (00000000:05:00): 79, and no head")
    assert pipeline.events() == [RecordsLost(1)]
    pipeline.record(xid(1, 79))
    assert [e.line.xid for e in pipeline.lines()] == [79]


def test_a_parser_that_fails_loses_one_line_and_says_so() -> None:
    pipeline = RecordingPipeline()
    pipeline.drained()
    pipeline.record(raw(1, "NVRM: poison"))
    pipeline.record(xid(2, 79))
    events = pipeline.events()
    assert RecordsLost(1) in events
    assert [e.line.xid for e in events if isinstance(e, LineSeen)] == [79]


def test_position_is_saved_after_delivery() -> None:
    pipeline = RecordingPipeline()
    pipeline.drained()
    pipeline.record(raw(1, "usb 1-1: new device"))
    pipeline.save_position()
    assert pipeline.saved == [1]
    pipeline.record(xid(2, 79))
    pipeline.save_position()
    assert pipeline.saved == [1]
    pipeline.take()
    pipeline.record(raw(3, "usb 1-1: new device"))
    pipeline.save_position()
    assert pipeline.saved == [1]
    pipeline.confirm_delivery()
    assert pipeline.saved == [1, 2]
    pipeline.save_position()
    assert pipeline.saved == [1, 2, 3]


def test_a_kept_position_beyond_the_newest_record_is_noticed() -> None:
    pipeline = RecordingPipeline(seq=1_000_000)
    pipeline.record(xid(1, 79))
    assert not pipeline.drained()
    pipeline.forget()
    pipeline.record(xid(1, 79, usec=1))
    assert [(e.line.xid, e.replayed) for e in pipeline.lines()] == [(79, True)]
    assert RecordingPipeline(seq=1_000_000).drained()  # an empty log says nothing
