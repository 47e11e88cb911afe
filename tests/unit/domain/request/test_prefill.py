"""The bounded time for which a prefill may keep a worker silent, estimated from the worker's counters."""

from infctl.domain.request.prefill import MAX_STEP_SECONDS, PrefillRate


def test_step_estimate_has_margin():
    slow = PrefillRate().after_poll(8192, 3.2)
    assert 3.2 < slow.step(8192) < 6


def test_a_fast_worker_is_not_waited_for():
    assert PrefillRate().after_poll(40_000, 0.8).step(16_000) < 1


def test_no_pending_prompt_allows_no_silence():
    assert PrefillRate().after_poll(8192, 3.2).step(0) == 0


def test_short_prompts_are_not_measured():
    """A first request that took seconds to compile kernels would else excuse every silence."""
    warm = PrefillRate().after_poll(33, 3.66)
    assert warm == PrefillRate()
    assert warm.after_poll(8225, 4.68).seconds_per_token < 0.001


def test_latest_measurement_wins():
    rate = PrefillRate().after_poll(8192, 8.0).after_poll(16384, 9.0)
    assert rate.step(8192) < 2


def test_counter_reset_keeps_rate():
    rate = PrefillRate().after_poll(100_000, 20.0).after_poll(10, 0.1)
    assert rate.seconds_per_token == 20.0 / 100_000
    assert rate.after_poll(8202, 1.1).step(8192) < 2


def test_step_estimate_is_capped():
    assert PrefillRate().after_poll(2000, 600.0).step(10**9) == MAX_STEP_SECONDS
