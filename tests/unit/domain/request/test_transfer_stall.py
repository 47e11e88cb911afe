"""A KV transfer is overdue only when nothing else explains the wait."""

from infctl.domain.request.transfer_stall import TransferStall


def overdue_at(snapshots, *, queued=0, ahead=100, migrations=0):
    """Return the second at which a prompt of 100 tokens is overdue. Each snapshot is (prefilled, running)."""
    stall = TransferStall.begin(0, queued, 100)
    for now, (prefilled, running) in enumerate(snapshots, 1):
        stall = stall.after_poll(prefilled, running, now)
        if stall.stalled(now, 2.0, ahead, migrations):
            return now
    return None


def test_on_an_idle_prefill_worker_the_time_counts_at_once():
    assert overdue_at([(0, 0)] * 20) == 7


def test_busy_prefill_worker_delays_timeout():
    busy = [(1000 * second, 1) for second in range(1, 100)]
    assert overdue_at(busy, queued=30_000) == 37
    assert overdue_at([(0, 1)] * 100) is None, "one long step"


def test_large_transfers_and_requests_that_have_moved_get_more_time():
    assert overdue_at([(0, 0)] * 200, ahead=100_000) == 106
    assert overdue_at([(0, 0)] * 200, migrations=1) == 22


def test_one_late_snapshot_proves_nothing():
    assert (
        not TransferStall.begin(0, 0, 100).after_poll(100, 0, 1.0).after_poll(100, 0, 60.0).stalled(60.0, 2.0, 100, 0)
    )
