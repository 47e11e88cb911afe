"""Enforces a key's limits against its principal's usage, which all keys of that principal share.

Invariant: quota is reserved before a request reaches an engine, and unused tokens are refunded when it finishes. What
can be refused without knowing its prompt's tokens is refused before any download, rendering or tokenising.
"""

import contextlib
import math
import time
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from aiohttp import web

from infctl.domain.api_key import KeyLimits
from infctl.domain.request.events import ErrorType
from infctl.domain.routing.queues.token_bucket import TokenBucket
from infctl_daemon.gateway.errors import ClientError, invalid

DEFAULT_ESTIMATE_TOKENS = 1024  # tokens reserved without `max_tokens`; a whole context would block the next request


@dataclass(frozen=True, slots=True)
class RequestSize:
    """What is known before the prompt is prepared. `max_new` is the client's limit, or 0."""

    body_bytes: int
    choices: int
    max_new: int

    def is_at_least(self, other: RequestSize) -> bool:
        return self.body_bytes >= other.body_bytes and self.choices >= other.choices and self.max_new == other.max_new


class PrincipalUsage:
    """`running` counts choices in flight; `average` is the moving average of tokens per choice, prompt included.

    `preparing` counts the choices whose prompts are being prepared. `last_refusal` is the size of the latest request
    that lacked tokens, and how many it needed.
    """

    __slots__ = ("average", "last_refusal", "preparing", "requests", "running", "tokens")

    def __init__(self) -> None:
        self.running = 0
        self.preparing = 0
        self.last_refusal: tuple[RequestSize, float] | None = None
        self.average = 0.0
        self.requests: TokenBucket | None = None
        self.tokens: TokenBucket | None = None

    def update(self) -> contextlib.AbstractContextManager[None]:
        """Every access happens within this, and does not yield: other processes may share the usage."""
        return contextlib.nullcontext()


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
        with self.usage.update():
            self.usage.running -= 1
            if used:
                self.usage.average += (used - self.usage.average) * 0.2
            if self.usage.tokens is not None:
                self.usage.tokens = self.usage.tokens.give(self.tokens - used, time.monotonic())


@dataclass(eq=False, slots=True)
class RateLimiter:
    """Applies a key's limits to one request. The default is unlimited."""

    limits: KeyLimits = KeyLimits()
    usage: PrincipalUsage = field(default_factory=PrincipalUsage)
    _size: RequestSize | None = None
    _preparing: int = 0

    def count_request(self) -> None:
        """Count one request. Raises ClientError (429)."""
        if limit := self.limits.requests_per_minute:
            with self.usage.update():
                self.usage.requests = _spend(self.usage.requests, limit, 1, "requests")

    def begin_preparing(self, size: RequestSize) -> None:
        """Hold concurrency slots until `end_preparing`. Raises ClientError (429)."""
        usage = self.usage
        limit = self.limits.tokens_per_minute
        if not (self.limits.concurrent or limit):
            return
        with usage.update():
            self._check_concurrency(size.choices, in_use=usage.running + usage.preparing)
            if limit and usage.last_refusal is not None:
                refused_size, tokens = usage.last_refusal
                if size.is_at_least(refused_size):
                    _spend(usage.tokens, limit, min(limit, tokens), "tokens")  # only a check: the new bucket is dropped
                    usage.last_refusal = None
            self._size = size
            self._preparing = size.choices
            usage.preparing += size.choices

    def end_preparing(self) -> None:
        """Idempotent."""
        if not self._preparing:
            return
        with self.usage.update():
            self.usage.preparing -= self._preparing
        self._preparing = 0

    def _check_concurrency(self, choices: int, *, in_use: int) -> None:
        if not (limit := self.limits.concurrent):
            return
        if choices > limit:
            raise invalid(f"{choices} choices exceed this key's concurrency limit of {limit}", "n")
        if in_use + choices > limit:
            raise _rate_limit_error(f"this key's concurrency limit of {limit} is reached; retry later", 1.0)

    def reserve(self, choices: Sequence[tuple[int, int, bool]]) -> QuotaReservation | None:
        """Reserve quota for choices, each given as (prompt tokens, max new tokens, whether the client set that limit).

        Raises ClientError (429).
        """
        limits = self.limits
        usage = self.usage
        count = len(choices)
        if not (limits.concurrent or limits.tokens_per_minute):
            return None
        with usage.update():
            self._check_concurrency(count, in_use=usage.running)  # a prepared request goes before those that are not
            tokens = 0.0
            if limit := limits.tokens_per_minute:
                # a request larger than the per-minute limit is admitted once the bucket is full
                tokens = min(limit, sum(_estimate_tokens(*choice, usage.average) for choice in choices))
                try:
                    usage.tokens = _spend(usage.tokens, limit, tokens, "tokens")
                except ClientError:
                    if self._size is not None:
                        usage.last_refusal = (self._size, tokens)
                    raise
            usage.running += count
        return QuotaReservation(usage, count, tokens / count)


def _estimate_tokens(prompt: int, max_new: int, has_client_limit: bool, average: float) -> float:
    """Estimate a choice's tokens, prompt included. Without a client limit, use the principal's average."""
    return (
        prompt + max_new if has_client_limit else min(prompt + max_new, max(prompt + DEFAULT_ESTIMATE_TOKENS, average))
    )


def _spend(bucket: TokenBucket | None, limit: int, amount: float, unit: str) -> TokenBucket:
    """Take `amount` from a bucket of `limit` per minute, and return the new bucket. Raises ClientError (429)."""
    now = time.monotonic()
    if bucket is None:
        bucket = TokenBucket.full(limit / 60, limit, now)
    elif bucket.burst != limit:  # another key of the principal, or a new limit
        bucket = replace(bucket, rate=limit / 60, burst=limit, level=min(limit, bucket.held(now)), at=now)
    new_bucket, wait = bucket.take(amount, now)
    if wait:
        raise _rate_limit_error(f"this key's rate limit of {limit} {unit} per minute is reached; retry later", wait)
    return new_bucket


def _rate_limit_error(message: str, wait: float) -> ClientError:
    return ClientError(ErrorType.OVERLOADED, message, code="rate_limited", status=429, retry_after=math.ceil(wait))


_KEY = web.RequestKey("allowance", RateLimiter)
UNBOUNDED = RateLimiter()


def rate_limiter_of(request: web.Request) -> RateLimiter:
    rate_limiter: RateLimiter = request.get(_KEY, UNBOUNDED)
    return rate_limiter


def set_rate_limiter(request: web.Request, rate_limiter: RateLimiter) -> None:
    """Attach the rate limiter to the request."""
    request[_KEY] = rate_limiter
