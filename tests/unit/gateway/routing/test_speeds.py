"""Decode speeds and slowdowns, from counters as SGLang reports them."""

import pytest
from msgspec.structs import replace

from infctl.domain.request.replay import Sampling
from infctl.domain.routing.health.decode_speed import is_worth_moving
from infctl.store.records.cluster import EndpointRecord
from infctl_daemon.gateway.routing.engine_load import EngineLoad
from infctl_daemon.gateway.routing.speeds import DecodeSpeeds

RECORD = EndpointRecord(
    group="g", pool="p", node="n", generation=1, launch="", url="", model="m", revision="", tokenizer="",
    tokenizer_digest="", context_length=1, vocab_size=1, max_running=1, max_queued=1,
)  # fmt: skip


class Pool:
    """Launch "peer" has decoded 4 streams at 20 ms a step, and is idle."""

    def __init__(self):
        self.speeds = DecodeSpeeds()
        self.now = 0.0
        self.totals = {}
        self.decode("peer", 0.02)
        self.wait(3600)

    def wait(self, seconds):
        self.now += seconds
        self.speeds.expire(self.now)

    def decode(self, launch, step, *, polls=2, batch=4, context=500, accepted=1, prefill=0.0, **fields):
        """Poll once a second. `prefill` seconds of each also count as decode time, as with overlap scheduling."""
        steps = (1 - prefill) / step
        growth = (steps, steps * batch, 1e6, steps * batch**2, batch * 1e6, steps * batch * accepted, prefill * 1e6)
        totals = self.totals.setdefault(launch, [0.0] * 7)
        for poll in range(polls + 1):
            if poll:
                self.wait(1)
                totals[:] = map(sum, zip(totals, growth, strict=True))
            load = EngineLoad(self.now, decode_moments=totals[:6], total_prefill_busy_us=totals[6])
            self.speeds.observe_load(replace(RECORD, launch=launch, **fields), [load], context, self.now)


def test_slow_against_an_idle_peer():
    pool = Pool()
    pool.decode("a", 0.1)
    assert pool.speeds.slowdown == {"a": pytest.approx(5)}
    assert pool.speeds.token_seconds == {"a": pytest.approx(0.1)}
    assert not pool.speeds.stragglers()


@pytest.mark.parametrize(
    ("step", "cause"),
    [
        (0.026, {}),
        (0.1, {"polls": 1}),
        (0.1, {"batch": 20}),
        (0.1, {"context": 120_000}),
        (0.02, {"prefill": 0.7}),
        (0.05, {"accepted": 3}),
        (0.1, {"pool": "other"}),
        (0.1, {"role": "decode"}),
    ],
)
def test_explained_step_time_is_no_slowdown(step, cause):
    pool = Pool()
    pool.decode("a", step, **cause)
    assert not pool.speeds.slowdown
    assert pool.speeds.token_seconds["a"] == pytest.approx(step / cause.get("accepted", 1))


def test_batch_slowdown_ends_with_a_like_peer():
    pool = Pool()
    pool.decode("a", 0.1, context=120_000)
    assert not pool.speeds.batch_slowdown
    pool.decode("a", 0.1, batch=20)
    assert pool.speeds.batch_slowdown == {"a": pytest.approx(5)}
    pool.decode("peer", 0.1, batch=20)
    pool.decode("a", 0.1, batch=20)
    assert "a" not in pool.speeds.batch_slowdown


def test_batch_slowdown_beside_a_peer_that_has_become_idle():
    pool = Pool()
    pool.decode("peer", 0.1, batch=20)
    pool.wait(60)
    pool.decode("a", 0.1, batch=20)
    assert pool.speeds.batch_slowdown == {"a": pytest.approx(5)}
    assert not pool.speeds.slowdown


def test_slow_worker_costs_nothing_beside_a_peer_that_is_as_slow_for_its_batch():
    pool = Pool()
    pool.decode("a", 0.1)
    pool.decode("peer", 0.1, batch=20)
    pool.decode("a", 0.1)
    assert pool.speeds.slowdown == {"a": pytest.approx(1)}


def test_rejected_drafts_are_no_slowdown():
    pool = Pool()
    pool.decode("peer", 0.02, accepted=4)
    pool.decode("a", 0.02)
    assert not pool.speeds.slowdown


def test_retries_back_off_until_recovery():
    pool = Pool()
    for seconds in (10, 20, 40, 80, 160, 160):
        pool.decode("a", 0.1)
        pool.wait(seconds - 1)
        assert "a" in pool.speeds.slowdown and "a" in pool.speeds.token_seconds
        pool.wait(1)
        assert not pool.speeds.slowdown and not pool.speeds.token_seconds
    assert pool.speeds.stragglers() == {"a": pytest.approx(5)}
    pool.decode("a", 0.02, polls=1)
    assert not pool.speeds.stragglers()


def test_larger_batch_is_no_recovery():
    pool = Pool()
    pool.decode("a", 0.1, polls=15)
    pool.decode("a", 0.1, batch=32)
    assert "a" in pool.speeds.stragglers()
    pool.speeds.forget("a")
    assert not pool.speeds.stragglers() and not pool.speeds.slowdown and not pool.speeds.token_seconds


@pytest.mark.parametrize(
    ("limit", "generated", "prefill_seconds", "moves"),
    [(30_000, 2000, 1, True), (2010, 2000, 1, False), (30_000, 150, 15, False), (30_000, 5, 0, False)],
)
def test_move_must_save_more_than_its_prefill(limit, generated, prefill_seconds, moves):
    assert is_worth_moving(Sampling(limit), generated, saved_per_token=0.08, prefill_seconds=prefill_seconds) is moves
