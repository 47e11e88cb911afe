"""Decides which steps wait for room in a cache (ADR 36). Pure.

A cache evicts what was used longest ago, which among agents is what is needed next. So if live contexts do not fit, all
of them miss, unless some stay away. Invariant: no step waits unless the engines have shown such misses.
"""

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

from infctl.domain.routing.cache.conversation_table import Conversation, Residents
from infctl.domain.routing.cache.conversations import ENTER_SHARE, Cache, estimate_cost, has_room, is_costly
from infctl.domain.routing.tenant import Tenant

CACHE_WAIT_SECONDS = 120.0  # by default; longer turns waste less prefill, but LangChain gives up then
MISS_SECONDS = 20.0  # between two misses that show thrashing; a single one may be a context that was unlucky
CALM_SECONDS = 30.0  # for which contexts must fit until that is forgotten; to learn it again costs several prefills
COLD_SHARE = 0.25  # of a context; a step that adds this much displaces others like one that has lost its cache
FIRST_STEP_SHARE = 0.1  # of a cache; it holds a few single questions, and displaces few agents
# A step waits so many times as long as its turn will cost the others together. Turns then take a tenth of an engine's
# time at 120 % of its cache, whatever the sizes.
WAIT_PER_COST = 4.0
# A wait must save so many times what it costs. At a ratio near 1, steps wait in some moments and displace each other in
# the rest, which did 5 % less than no waits.
MIN_WAIT_GAIN = 2.0
SLICING_FACTOR = 2.0  # on the time of a prefill, for the decode steps and short prompts between its slices


class Shortage(NamedTuple):
    """The evidence that a model's caches are too small: the time of the last miss, and `until` when steps may wait."""

    missed_at: float = -math.inf
    until: float = -math.inf

    def add_miss(self, prefill_seconds: float, now: float) -> Shortage:
        """Count a miss. A slow engine cannot show the next one before it has prefilled this one."""
        is_repeated = now - self.missed_at <= MISS_SECONDS + SLICING_FACTOR * prefill_seconds
        return Shortage(now, now + CALM_SECONDS if is_repeated else self.until)

    def is_shown(self, now: float) -> bool:
        return now < self.until

    def prolong(self, now: float) -> Shortage:
        """Record that the contexts still do not fit. Waits prevent misses, so the evidence must outlast them."""
        return self._replace(until=now + CALM_SECONDS) if self.is_shown(now) else self


class Wait(NamedTuple):
    """A conversation that needs so many `seconds` of prefill, and must have its first token by the `deadline`."""

    deadline: float
    seconds: float
    conversation_id: int


def is_miss(conversation: Conversation, lost_tokens: int, cache: Cache) -> bool:
    """Return whether a step that lacked so many tokens of its last prompt shows that our contexts evict each other.

    While they fit, the cause was a flush or another client, and no wait would help.
    """
    is_cold = lost_tokens > COLD_SHARE * cache.residents.count_own(conversation)
    return is_cold and 0 < cache.capacity < cache.residents.tokens


def would_displace(conversation: Conversation, uncached: int, cache: Cache) -> bool:
    """Return whether a step brings a long context into a cache that has no room for it."""
    own_tokens = cache.residents.count_own(conversation)
    is_cold = uncached > COLD_SHARE * own_tokens
    return is_cold and is_costly(own_tokens, cache.rate) and not has_room(conversation, cache)


def find_tenants_over_share(conversation: Conversation, caches: Sequence[Cache]) -> frozenset[Tenant]:
    """Return those that have more than their share of the caches, if this conversation has room in one of them.

    A higher class takes all that it needs. The keys of one class share by weight, and leave what they do not need to
    the others. A cache can be full while all together are not, because a context cannot be split among them. So the
    room is always less than what all have, and those with the most are over their share.
    """
    tokens: Counter[Tenant] = Counter()
    for cache in caches:
        tokens.update(cache.residents.tokens_by_tenant)
    if all(conversation.id not in cache.residents.by_id for cache in caches):
        tokens[conversation.tenant] += min((cache.residents.count_own(conversation) for cache in caches), default=0)
    room = ENTER_SHARE * sum(cache.capacity for cache in caches)
    return _find_over_share(tokens, min(room, tokens.total() - 1))


def _find_over_share(tokens: Mapping[Tenant, int], room: float) -> frozenset[Tenant]:
    ordered = sorted(tokens, key=lambda tenant: (tenant.priority, tokens[tenant] / tenant.weight))
    over_share = set(ordered)
    for _, members in groupby(ordered, attrgetter("priority")):
        tenants = list(members)
        weights = sum(tenant.weight for tenant in tenants)
        for tenant in tenants:
            if tokens[tenant] * weights > room * tenant.weight:
                return frozenset(over_share)
            over_share.remove(tenant)
            room -= tokens[tenant]
            weights -= tenant.weight
    return frozenset()


def must_wait(conversation: Conversation, cache: Cache, over_share: frozenset[Tenant], now: float) -> bool:
    """Return whether a step must wait for its turn during a shortage.

    It does not if it has room, if others cause the shortage, or if its wait would gain little. Otherwise even a warm
    step waits, which makes room for one whose wait is over.
    """
    residents = cache.residents
    own_tokens = residents.count_own(conversation)
    if has_room(conversation, cache) or not is_costly(own_tokens, cache.rate):
        return False
    if conversation.tenant not in over_share and not over_share.isdisjoint(residents.tokens_by_tenant):
        return False
    if not conversation.is_returning and residents.count_first_steps(conversation) < FIRST_STEP_SHARE * cache.capacity:
        return False
    if all(other.id == conversation.id for other in residents.returning):
        return False  # the engine itself keeps running requests from displacing each other
    displaced_seconds = min(own_tokens, residents.returning_tokens) / cache.rate
    if _has_time_to_spare(displaced_seconds, cache, now):
        return False
    turn_cost = displaced_seconds * _count_delayed(conversation, residents)
    return conversation.waiting_since is None or now - conversation.waiting_since < WAIT_PER_COST * turn_cost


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
    return estimate_cost(prefill_seconds, cache) < max(MIN_WAIT_GAIN * displaced.pause, now - displaced.seen_at)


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
