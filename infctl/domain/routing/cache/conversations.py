"""Decides where a conversation has room, and which ones are moved to another cache (ADR 36). Pure.

Costs and gains are in seconds that one conversation loses or wins. A prefill costs its duration to every request that
it delays, because SGLang prefills before it decodes.
"""

from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

from infctl.domain.request.prefill import MIN_PREFILL_SECONDS
from infctl.domain.routing.cache.conversation_table import Conversation, Place, Residents

MIN_TOKENS = 512  # a shorter prompt is not followed: even a CPU prefills it within seconds
# Shares of a cache. The rest is for output, and for contexts that have left but are not yet the oldest. Between the
# two, contexts can grow for some steps before one has to leave.
ENTER_SHARE = 0.91
FULL_SHARE = 0.96
MIN_STAY_SECONDS = 20.0  # before a move for balance; most conversations that end soon have ended by then
MAX_PAYBACK_SECONDS = 120.0  # the load of a pool is not known further ahead
MAX_LAG_SHARE = 0.03  # of a context, that its copy may lack; about what one step adds anyway
BALANCED_SHARE = 0.8  # of the source's conversations; smaller differences come and go by chance


class Cache(NamedTuple):
    """A cache of `capacity` tokens (0: unknown), whose engine prefills `rate` tokens a second.

    It has `running` requests, which get a token every `token_seconds`, if that has been measured.
    """

    place: Place
    capacity: int
    residents: Residents
    rate: float
    running: int = 0
    token_seconds: float | None = None


def is_costly(tokens: int, rate: float) -> bool:
    return tokens >= max(MIN_TOKENS, MIN_PREFILL_SECONDS * rate)


def has_room(conversation: Conversation, cache: Cache) -> bool:
    share = FULL_SHARE if conversation.id in cache.residents.by_id else ENTER_SHARE
    return not cache.capacity or cache.residents.count_with(conversation) <= share * cache.capacity


def estimate_cost(prefill_seconds: float, cache: Cache) -> float:
    """Return the total delay that a prefill causes, in seconds.

    A prefill delays the running requests, and by half those that come back meanwhile.
    """
    delayed: float = cache.running
    if paused := cache.residents.paused:
        pause = fmean(conversation.pause for conversation in paused)
        delayed += len(paused) * prefill_seconds / max(2 * pause, prefill_seconds)
    return prefill_seconds * delayed


def choose_target(conversation: Conversation, caches: Sequence[Cache]) -> Cache | None:
    """Return where to prefill a conversation ahead of its next step; None if none has room or it is not worth it."""
    with_room = [cache for cache in caches if has_room(conversation, cache)]
    target = min(with_room, key=lambda cache: cache.residents.tokens / (cache.capacity or 1), default=None)
    if target is None or not conversation.is_returning:
        return None
    return target if is_costly(target.residents.count_own(conversation), target.rate) else None


def must_catch_up(tokens: int, copied: int, last_round: int) -> bool:
    """Check whether a context has outgrown its copy. Each round must be smaller, or the copy would never end."""
    return MAX_LAG_SHARE * tokens < tokens - copied < last_round / 2


def repays_move(conversation: Conversation, source: Cache, target: Cache, now: float) -> bool:
    """Return whether a move between two ready caches gains more than its prefill costs.

    The target never ends up with more than the source, so no move calls for a move back. A conversation is expected to
    go on for as long as it has been where it is.
    """
    stay_seconds = now - conversation.placed_at
    if stay_seconds < MIN_STAY_SECONDS:
        return False
    tokens_left = source.residents.tokens - source.residents.count_own(conversation)
    is_source_full = 0 < ENTER_SHARE * source.capacity < source.residents.tokens
    if is_source_full and target.residents.count_with(conversation) <= BALANCED_SHARE * tokens_left:
        return True
    at_source = len(source.residents.returning)
    at_target = len(target.residents.returning)
    if at_target > at_source - 2 or at_target >= BALANCED_SHARE * at_source or source.running < target.running + 2:
        return False
    cost = estimate_cost(target.residents.count_own(conversation) / target.rate, target)
    if not (source.token_seconds and target.token_seconds):
        return not cost
    # It decodes faster there, and those that stay gain about as much together.
    gain_per_second = 2 * (1 - target.token_seconds / source.token_seconds) * min(1.0, source.running / at_source)
    return gain_per_second * min(stay_seconds, MAX_PAYBACK_SECONDS) > cost
