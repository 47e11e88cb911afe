"""The bounded time for which a prefill may keep a worker silent, estimated from the worker's counters."""

from infctl.domain.request.prefill import MAX_STEP_SECONDS, PrefillRate


def test_a_worker_that_reads_a_chunk_in_three_seconds_may_be_silent_for_longer_than_that():
    slow = PrefillRate().looked(8192, 3.2)
    assert 3.2 < slow.step(8192) < 6


def test_a_fast_worker_is_not_waited_for():
    assert PrefillRate().looked(40_000, 0.8).step(16_000) < 1


def test_without_a_prompt_that_waits_nothing_is_allowed():
    assert PrefillRate().looked(8192, 3.2).step(0) == 0


def test_short_prompts_say_nothing_of_its_speed():
    """A first request that took seconds to compile kernels would else excuse every silence."""
    warm = PrefillRate().looked(33, 3.66)
    assert warm == PrefillRate()
    assert warm.looked(8225, 4.68).each < 0.001


def test_what_it_does_now_counts_and_not_what_it_did_long_ago():
    pace = PrefillRate().looked(8192, 8.0).looked(16384, 9.0)
    assert pace.step(8192) < 2


def test_counters_that_begin_anew_do_no_harm():
    pace = PrefillRate().looked(100_000, 20.0).looked(10, 0.1)
    assert pace.each == 20.0 / 100_000
    assert pace.looked(8202, 1.1).step(8192) < 2


def test_no_prompt_excuses_a_silence_for_ever():
    assert PrefillRate().looked(2000, 600.0).step(10**9) == MAX_STEP_SECONDS
