"""Per-key limits: quota is reserved up front and refunded if unused."""

from __future__ import annotations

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


def without_a_limit(key):
    """Reserve through a request's context, which tells the limiter that the client set no limit."""
    request = GenerationRequest(model="m", prompt=[1] * 10, sampling={}, max_new=None)
    job = GenerationJob(request, [1] * 10, Sampling(130_000), ())
    return RequestContext(rate_limiter=key).with_quota([job]).reservation


class Clock:
    def __init__(self) -> None:
        self.now = 1000.0

    def monotonic(self) -> float:
        return self.now


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    made = Clock()
    monkeypatch.setattr(module, "time", made)
    return made


def refused(rate_limiter: RateLimiter, asked=None) -> ClientError:
    with pytest.raises(ClientError) as caught:
        rate_limiter.reserve(asked) if asked else rate_limiter.count_request()
    return caught.value


def test_the_request_limit_refills_and_sets_retry_after(clock: Clock) -> None:
    key = RateLimiter(KeyLimits(requests_per_minute=30))
    for _ in range(30):
        key.count_request()
    error = refused(key)
    assert (error.status, error.body["error"]["code"], error.body["error"]["retryable"]) == (429, "rate_limited", True)
    assert error.retry_after == 2
    clock.now += error.retry_after
    key.count_request()
    refused(key)


def test_each_choice_holds_a_concurrency_slot_until_it_finishes(clock: Clock) -> None:
    key = RateLimiter(KeyLimits(concurrent=3))
    two = key.reserve(jobs(2))
    one = key.reserve(jobs(1))
    assert two and one
    assert refused(key, jobs(1)).status == 429
    two.end(100)
    assert key.reserve(jobs(1))
    assert refused(key, jobs(1)).status == 429
    assert refused(key, jobs(4)).status == 400, "no wait would help"
    two.end(100)
    one.cancel()
    assert key.reserve(jobs(2)), "a released reservation no longer counts"


def test_unused_tokens_are_refunded(clock: Clock) -> None:
    key = RateLimiter(KeyLimits(tokens_per_minute=600))
    claim = key.reserve(jobs(2, prompt=10, new=290))
    assert claim is not None
    assert refused(key, jobs(1, prompt=1, new=19)).retry_after == 2
    claim.end(20)
    key.reserve(jobs(1, prompt=10, new=270))
    refused(key, jobs(1))


def test_an_answer_without_a_limit_does_not_take_the_whole_context(clock: Clock) -> None:
    key = RateLimiter(KeyLimits(tokens_per_minute=6000))
    claim = without_a_limit(key)
    assert claim is not None and claim.tokens == 10 + 1024
    claim.end(3000)
    assert refused(key, jobs(1, prompt=1, new=3000)).retry_after == 1, "actual usage is charged at the end"


def test_a_request_above_the_limit_waits_for_a_full_bucket(clock: Clock) -> None:
    key = RateLimiter(KeyLimits(tokens_per_minute=600))
    key.reserve(jobs(1, new=30_000))
    assert refused(key, jobs(1, new=30_000)).retry_after == 60
    clock.now += 60.0
    key.reserve(jobs(1, new=30_000))


def test_two_keys_of_one_principal_share_what_was_used(clock: Clock) -> None:
    usage = PrincipalUsage()
    old = RateLimiter(KeyLimits(requests_per_minute=60), usage)
    new = RateLimiter(KeyLimits(requests_per_minute=30), usage)
    for _ in range(45):
        old.count_request()
    for _ in range(15):
        new.count_request()
    refused(new)
    refused(old)


def test_without_limits_nothing_is_counted() -> None:
    key = RateLimiter()
    key.count_request()
    assert key.reserve(jobs(50)) is None
    assert key.usage.running == 0


def test_choices_without_a_limit_reserve_the_average_usage(clock: Clock) -> None:
    key = RateLimiter(KeyLimits(tokens_per_minute=10_000))
    used = 0
    for _ in range(600):  # one request per second for ten minutes
        clock.now += 1.0
        try:
            claim = without_a_limit(key)
        except ClientError:
            continue
        assert claim is not None
        claim.end(8000)
        used += 8000
    assert used < 11 * 10_000 + 5 * 8000, "usage beyond the bucket was not charged"
