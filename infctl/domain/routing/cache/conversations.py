"""Decides which conversations wait for room in a cache, and which are moved to another (ADR 36). Pure.

Costs and gains are in seconds that one conversation loses or wins. A prefill costs its duration to every request that
it delays, because SGLang prefills before it decodes.
"""

from collections.abc import Iterable, Sequence
from operator import attrgetter
from statistics import fmean, median_low
from typing import NamedTuple

from infctl.domain.request.prefill import MIN_PREFILL_SECONDS
from infctl.domain.routing.cache.conversation_table import Conversation, Place, Residents

CACHE_WAIT_SECONDS = 120.0  # by default; longer turns waste less prefill, but LangChain gives up then
MIN_TOKENS = 512  # a shorter prompt is not followed: even a CPU prefills it within seconds
# Shares of a cache. The rest is for output, and for contexts that have left but are not yet the oldest. Between the
# two, contexts can grow for some steps before one has to leave.
ENTER_SHARE = 0.91
STAY_SHARE = 0.96
COLD_SHARE = 0.25  # of a context; a step that adds this much displaces others like one that has lost its cache
# A step waits so many times as long as its turn will cost the others together. Turns then take a tenth of an engine's
# time at 120 % of its cache, whatever the sizes.
WAIT_PER_COST = 4.0
# A wait must save so many times what it costs. At a ratio near 1, steps wait in some moments and displace each other in
# the rest, which did 5 % less than no waits.
MIN_WAIT_GAIN = 2.0
SLICING_FACTOR = 2.0  # on the time of a prefill, for the decode steps and short prompts between its slices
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


class Wait(NamedTuple):
    """A conversation that needs so many `seconds` of prefill, and must have its first token by the `deadline`."""

    deadline: float
    seconds: float
    conversation_id: int


def is_costly(tokens: int, rate: float) -> bool:
    return tokens >= max(MIN_TOKENS, MIN_PREFILL_SECONDS * rate)


def must_wait(conversation: Conversation, uncached: int, cache: Cache, now: float) -> bool:
    """Return whether a step must wait for its turn, because it would displace contexts that are needed soon.

    A cache evicts what was used longest ago, which among agents is what is needed next. So if live contexts do not
    fit, all of them miss, unless some stay away. A warm one stays away too if it is among those that have had room for
    the longest. That is how a context that has waited, or one of a higher class, gets its turn.
    """
    residents = cache.residents
    own_tokens = residents.count_own(conversation)
    if _has_room(conversation, cache) or not is_costly(own_tokens, cache.rate):
        return False
    by_class = residents.tokens_by_class
    if _has_room(conversation, cache, sum(by_class[rank] for rank in by_class if rank > conversation.priority)):
        return False
    if all(other.id == conversation.id for other in residents.returning):
        return False  # the engine itself keeps running requests from displacing each other
    displaced_seconds = min(own_tokens, by_class.total()) / cache.rate
    if _has_time_to_spare(displaced_seconds, cache, now):
        return False
    if conversation.waiting_since is not None:
        turn_cost = displaced_seconds * _count_delayed(conversation, residents)
        return now - conversation.waiting_since < WAIT_PER_COST * turn_cost
    return uncached > COLD_SHARE * own_tokens or _has_had_its_turn(conversation, residents)


def _has_room(conversation: Conversation, cache: Cache, freed_tokens: int = 0) -> bool:
    share = STAY_SHARE if conversation.id in cache.residents.by_id else ENTER_SHARE
    return not cache.capacity or cache.residents.count_with(conversation) - freed_tokens <= share * cache.capacity


def _count_delayed(conversation: Conversation, residents: Residents) -> int:
    """Count the others that a turn delays. Those in their first step are among them, and cannot give way to it."""
    others = (other for other in residents.by_id.values() if other.id != conversation.id)
    return sum(other.is_open or other.is_returning for other in others)


def _has_time_to_spare(prefill_seconds: float, cache: Cache, now: float) -> bool:
    """Return whether a miss is worth its prefill.

    A miss gains the time for which the context that it displaces would have stood idle.
    """
    if not cache.residents.paused:
        return False
    displaced = min(cache.residents.paused, key=attrgetter("seen_at"))
    return _estimate_cost(prefill_seconds, cache) < max(MIN_WAIT_GAIN * displaced.pause, now - displaced.seen_at)


def _estimate_cost(prefill_seconds: float, cache: Cache) -> float:
    """Return the total delay that a prefill causes, in seconds.

    A prefill delays the running requests, and by half those that come back meanwhile.
    """
    delayed: float = cache.running
    if paused := cache.residents.paused:
        pause = fmean(conversation.pause for conversation in paused)
        delayed += len(paused) * prefill_seconds / max(2 * pause, prefill_seconds)
    return prefill_seconds * delayed


def _has_had_its_turn(conversation: Conversation, residents: Residents) -> bool:
    """Any of the older half of the lowest class may leave. To wait for the oldest would let the cache overflow."""
    if conversation.id not in residents.by_id or not conversation.is_returning:
        return False
    lowest_class = max(other.priority for other in residents.returning)
    placed_at = median_low(other.placed_at for other in residents.returning if other.priority == lowest_class)
    return conversation.priority == lowest_class and conversation.placed_at <= placed_at


def list_due(waits: Iterable[Wait], backlog_seconds: float, caches: int, now: float) -> list[int]:
    """Return the conversations that must start now, room or not, so that all meet their deadlines.

    So many `caches` share their prefill, and have `backlog_seconds` of it to do first.
    """
    ordered = sorted(waits)
    due = 0
    seconds = backlog_seconds
    for number, wait in enumerate(ordered, 1):
        seconds += wait.seconds
        if now + SLICING_FACTOR * ((seconds - wait.seconds) / caches + wait.seconds) >= wait.deadline:
            due = number
    return [wait.conversation_id for wait in ordered[:due]]


def choose_target(conversation: Conversation, caches: Sequence[Cache]) -> Cache | None:
    """Return where to prefill a conversation ahead of its next step; None if none has room or it is not worth it."""
    with_room = [cache for cache in caches if _has_room(conversation, cache)]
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
    cost = _estimate_cost(target.residents.count_own(conversation) / target.rate, target)
    if not (source.token_seconds and target.token_seconds):
        return not cost
    # It decodes faster there, and those that stay gain about as much together.
    gain_per_second = 2 * (1 - target.token_seconds / source.token_seconds) * min(1.0, source.running / at_source)
    return gain_per_second * min(stay_seconds, MAX_PAYBACK_SECONDS) > cost
