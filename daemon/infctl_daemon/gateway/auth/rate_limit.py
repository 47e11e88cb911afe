"""Enforces a key's limits against its principal's usage, which all keys of that principal share.

Invariant: quota is reserved before a request reaches an engine, and unused tokens are refunded when it finishes.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from aiohttp import web

from infctl.domain.api_key import KeyLimits
from infctl.domain.request.events import ErrorType
from infctl.domain.routing.token_bucket import TokenBucket
from infctl_daemon.gateway.errors import ClientError, invalid

DEFAULT_ESTIMATE = 1024  # tokens reserved without `max_tokens`; a whole context would block the next request


class PrincipalUsage:
    """`running` counts choices in flight; `average` is the moving average of tokens per choice, prompt included."""

    __slots__ = ("average", "requests", "running", "tokens")

    def __init__(self) -> None:
        self.running = 0
        self.average = 0.0
        self.requests: TokenBucket | None = None
        self.tokens: TokenBucket | None = None


@dataclass(frozen=True, slots=True)
class QuotaReservation:
    """A concurrency slot and `tokens` for each of a request's `choices` choices."""

    usage: PrincipalUsage
    choices: int
    tokens: float

    def cancel(self) -> None:
        """Release the whole reservation: nothing will be generated."""
        for _ in range(self.choices):
            self.end(0)

    def end(self, used: int) -> None:
        """Release one finished choice. `used` includes its prompt tokens."""
        self.usage.running -= 1
        if used:
            self.usage.average += (used - self.usage.average) * 0.2
        if self.usage.tokens is not None:
            self.usage.tokens = self.usage.tokens.give(self.tokens - used, time.monotonic())


@dataclass(frozen=True, slots=True)
class RateLimiter:
    """Applies one key's limits. The default is unlimited."""

    limits: KeyLimits = KeyLimits()
    usage: PrincipalUsage = field(default_factory=PrincipalUsage)

    def count_request(self) -> None:
        """Count one request. Raises ClientError (429)."""
        if limit := self.limits.requests_per_minute:
            self.usage.requests = _spend(self.usage.requests, limit, 1, "requests")

    def reserve(self, choices: Sequence[tuple[int, int, bool]]) -> QuotaReservation | None:
        """Reserve quota for choices, each given as (prompt tokens, max new tokens, whether the client set that limit).

        Raises ClientError (429).
        """
        limits, usage, count = self.limits, self.usage, len(choices)
        if not (limits.concurrent or limits.tokens_per_minute):
            return None
        if limits.concurrent:
            if count > limits.concurrent:
                raise invalid(f"{count} choices exceed this key's concurrency limit of {limits.concurrent}", "n")
            if usage.running + count > limits.concurrent:
                raise _limited(f"this key's concurrency limit of {limits.concurrent} is reached; retry later", 1.0)
        tokens = 0.0
        if limit := limits.tokens_per_minute:
            # a request larger than the per-minute limit is admitted once the bucket is full
            tokens = min(limit, sum(_expected(*choice, usage.average) for choice in choices))
            usage.tokens = _spend(usage.tokens, limit, tokens, "tokens")
        usage.running += count
        return QuotaReservation(usage, count, tokens / count)


def _expected(prompt: int, new: int, limited: bool, average: float) -> float:
    """Estimate a choice's tokens, prompt included. Without a client limit, use the principal's average."""
    return prompt + new if limited else min(prompt + new, max(prompt + DEFAULT_ESTIMATE, average))


def _spend(bucket: TokenBucket | None, limit: int, amount: float, what: str) -> TokenBucket:
    """Take `amount` from a bucket of `limit` per minute, and return the new bucket. Raises ClientError (429)."""
    now = time.monotonic()
    if bucket is None:
        bucket = TokenBucket.full(limit / 60, limit, now)
    elif bucket.burst != limit:  # another key of the principal, or a new limit
        bucket = replace(bucket, rate=limit / 60, burst=limit, level=min(limit, bucket.held(now)), at=now)
    left, wait = bucket.take(amount, now)
    if wait:
        raise _limited(f"this key's rate limit of {limit} {what} per minute is reached; retry later", wait)
    return left


def _limited(message: str, wait: float) -> ClientError:
    return ClientError(ErrorType.OVERLOADED, message, code="rate_limited", status=429, retry_after=math.ceil(wait))


_KEY = web.RequestKey("allowance", RateLimiter)
UNBOUNDED = RateLimiter()


def rate_limiter_of(request: web.Request) -> RateLimiter:
    found: RateLimiter = request.get(_KEY, UNBOUNDED)
    return found


def set_rate_limiter(request: web.Request, rate_limiter: RateLimiter) -> None:
    """Attach the rate limiter to the request."""
    request[_KEY] = rate_limiter
