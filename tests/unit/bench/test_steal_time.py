"""Rounds with high CPU steal time are repeated within a time budget, and the report counts them."""

import os
import time
from itertools import count
from types import SimpleNamespace

from bench.gateway import overhead as gateway
from bench.harness.steal_time import StealFilter, Ticks, line, ticks

BEFORE = Ticks(stolen=500, all=10_000)
QUIET = Ticks(510, 11_000)
BUSY = Ticks(700, 11_000)


def test_a_disturbed_turn_is_repeated_and_a_quiet_one_counts():
    host = StealFilter(budget=60)
    assert [host.counts(BEFORE, after, 20) for after in (QUIET, BUSY, QUIET)] == [True, False, True]
    assert host.summary() == {"turns": 2, "repeated": 1, "disturbed": 0, "stolen": 0.01}
    assert line(host.summary()) == "steal time 1.0% over 2 rounds, 1 repeated"


def test_a_host_that_stays_busy_is_waited_for_so_long_and_then_named():
    host = StealFilter(budget=45)
    assert [host.counts(BEFORE, BUSY, 20) for _ in range(4)] == [False, False, True, True]
    assert host.summary() == {"turns": 2, "repeated": 2, "disturbed": 2, "stolen": 0.2}
    assert line(host.summary()).endswith("; 2 counted despite more than 2%")


async def test_neither_the_warming_up_nor_a_repeated_turn_is_in_the_results_of_anybody(monkeypatch):
    numbers = count()
    host_ticks = iter([BEFORE, QUIET, BEFORE, BUSY, BEFORE, QUIET])

    async def turn(contestants, *_):
        number = next(numbers)
        return {one.name: number for one in contestants}

    monkeypatch.setattr(gateway, "_turn", turn)
    monkeypatch.setattr(gateway.steal_time, "ticks", host_ticks.__next__)
    both = [SimpleNamespace(name=name) for name in ("ours", "theirs")]
    assert await gateway._turns(both, 1, 1.0, 1.0, 2, StealFilter(budget=60)) == {"ours": [1, 3], "theirs": [1, 3]}


def test_a_turn_shorter_than_a_tick_counts():
    assert StealFilter(budget=60).counts(BEFORE, BEFORE, 0.001)


def test_the_kernels_ticks_go_on():
    before = ticks()
    time.sleep(10 / os.sysconf("SC_CLK_TCK"))
    after = ticks()
    assert before.stolen <= after.stolen < after.all and before.all < after.all
