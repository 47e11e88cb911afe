"""Per-key limits: quota is reserved up front and refunded if unused."""

import pytest

from infctl.domain.api_key import KeyLimits
from infctl.domain.request.replay import Sampling
from infctl_daemon.gateway.auth import rate_limit as module
from infctl_daemon.gateway.auth.rate_limit import PrincipalUsage, RateLimiter
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.request.context import RequestContext
from infctl_daemon.gateway.request.generation import GenerationJob, GenerationRequest


def jobs(count=1, prompt=10, new=90):
    return [(prompt, new, True)] * count


def reserve_open_ended(limiter):
    """Reserve through a request's context, which tells the limiter that the client set no limit."""
    request = GenerationRequest(model="m", prompt=[1] * 10, sampling={}, max_new=None)
    job = GenerationJob(request, [1] * 10, Sampling(130_000), ())
    return RequestContext(rate_limiter=limiter).with_quota([job]).reservation


class Clock:
    def __init__(self) -> None:
        self.now = 1000.0

    def monotonic(self) -> float:
        return self.now


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(module, "time", clock)
    return clock


def expect_refusal(rate_limiter: RateLimiter, choices=None) -> ClientError:
    with pytest.raises(ClientError) as caught:
        rate_limiter.reserve(choices) if choices else rate_limiter.count_request()
    return caught.value


def test_the_request_limit_refills_and_sets_retry_after(clock: Clock) -> None:
    limiter = RateLimiter(KeyLimits(requests_per_minute=30))
    for _ in range(30):
        limiter.count_request()
    error = expect_refusal(limiter)
    assert (error.status, error.body["error"]["code"], error.body["error"]["retryable"]) == (429, "rate_limited", True)
    assert error.retry_after == 2
    clock.now += error.retry_after
    limiter.count_request()
    expect_refusal(limiter)


def test_each_choice_holds_a_concurrency_slot_until_it_finishes(clock: Clock) -> None:
    limiter = RateLimiter(KeyLimits(concurrent=3))
    pair = limiter.reserve(jobs(2))
    single = limiter.reserve(jobs(1))
    assert pair and single
    assert expect_refusal(limiter, jobs(1)).status == 429
    pair.end(100)
    assert limiter.reserve(jobs(1))
    assert expect_refusal(limiter, jobs(1)).status == 429
    assert expect_refusal(limiter, jobs(4)).status == 400, "no wait would help"
    pair.end(100)
    single.cancel()
    assert limiter.reserve(jobs(2)), "a released reservation no longer counts"


def test_unused_tokens_are_refunded(clock: Clock) -> None:
    limiter = RateLimiter(KeyLimits(tokens_per_minute=600))
    reservation = limiter.reserve(jobs(2, prompt=10, new=290))
    assert reservation is not None
    assert expect_refusal(limiter, jobs(1, prompt=1, new=19)).retry_after == 2
    reservation.end(20)
    limiter.reserve(jobs(1, prompt=10, new=270))
    expect_refusal(limiter, jobs(1))


def test_open_ended_request_reserves_an_estimate(clock: Clock) -> None:
    limiter = RateLimiter(KeyLimits(tokens_per_minute=6000))
    reservation = reserve_open_ended(limiter)
    assert reservation is not None and reservation.tokens == 10 + 1024
    reservation.end(3000)
    assert expect_refusal(limiter, jobs(1, prompt=1, new=3000)).retry_after == 1, "actual usage is charged at the end"


def test_a_request_above_the_limit_waits_for_a_full_bucket(clock: Clock) -> None:
    limiter = RateLimiter(KeyLimits(tokens_per_minute=600))
    limiter.reserve(jobs(1, new=30_000))
    assert expect_refusal(limiter, jobs(1, new=30_000)).retry_after == 60
    clock.now += 60.0
    limiter.reserve(jobs(1, new=30_000))


def test_two_keys_of_one_principal_share_what_was_used(clock: Clock) -> None:
    usage = PrincipalUsage()
    old = RateLimiter(KeyLimits(requests_per_minute=60), usage)
    new = RateLimiter(KeyLimits(requests_per_minute=30), usage)
    for _ in range(45):
        old.count_request()
    for _ in range(15):
        new.count_request()
    expect_refusal(new)
    expect_refusal(old)


def test_without_limits_nothing_is_counted() -> None:
    limiter = RateLimiter()
    limiter.count_request()
    assert limiter.reserve(jobs(50)) is None
    assert limiter.usage.running == 0


def test_choices_without_a_limit_reserve_the_average_usage(clock: Clock) -> None:
    limiter = RateLimiter(KeyLimits(tokens_per_minute=10_000))
    used = 0
    for _ in range(600):  # one request per second for ten minutes
        clock.now += 1.0
        try:
            reservation = reserve_open_ended(limiter)
        except ClientError:
            continue
        assert reservation is not None
        reservation.end(8000)
        used += 8000
    assert used < 11 * 10_000 + 5 * 8000, "usage beyond the bucket was not charged"
