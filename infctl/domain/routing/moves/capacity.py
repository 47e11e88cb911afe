"""Estimates whether the surviving groups can take over lost streams, and how long that takes.

A migrated stream's prompt and output are prefilled again, except for the prefix that its new group has cached. Each
group needs the measured cost of its share of those tokens, which grows with their depth, and the time of the decode
steps in between. Or it loads them from the KV store. The slowest group decides. The estimate respects each group's
slots and KV capacity, and assumes no rate that was not measured.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from infctl.domain.routing.moves.slices import RECOVERY_PREFILL_SHARE


@dataclass(frozen=True, slots=True)
class LostStream:
    """One of the groups `able` must hold its `tokens`, of which some groups have a prefix `cached`.

    `bound` is why the stream cannot migrate at all. The groups `loading` can read its context from the KV store.
    """

    stream: str
    tokens: int
    able: frozenset[str] = frozenset()
    bound: str = ""
    cached: Mapping[str, int] = field(default_factory=dict)
    loading: frozenset[str] = frozenset()

    def uncached(self, group: str) -> int:
        return max(1, self.tokens - self.cached.get(group, 0))


@dataclass(frozen=True, slots=True)
class Survivor:
    """A surviving group's free slots (`places`), free KV tokens (`room`) and prefill tokens/s; None: unknown.

    The rate is that of the first token. Each earlier token adds `depth_cost` seconds to a later one. `load_rate` is in
    tokens a second from the KV store.
    """

    group: str
    places: int
    room: int | None = None
    rate: float | None = None
    depth_cost: float = 0.0
    load_rate: float = 0.0

    def estimate_seconds(self, stream: LostStream) -> float:
        """Include the decode steps between its slices. Without a rate, return a number that ranks by token count."""
        tokens = stream.uncached(self.group)
        if not self.rate:
            return float(tokens)
        seconds = tokens * (1 / self.rate + self.depth_cost * (stream.tokens - tokens / 2))
        if not self.depth_cost:  # or else it was measured on slices, with those steps
            seconds /= RECOVERY_PREFILL_SHARE
        if self.load_rate and self.group in stream.loading:
            return min(seconds, tokens / self.load_rate)
        return seconds


@dataclass(frozen=True, slots=True)
class Share:
    """What one group takes over."""

    group: str
    streams: int
    tokens: int
    seconds: float | None


@dataclass(frozen=True, slots=True)
class FailoverEstimate:
    """Streams that are not taken over, by reason: `bound` cannot migrate at all, `left` lack capacity.

    `seconds` is the time until all others have resumed; None if a rate is unknown.
    """

    shares: tuple[Share, ...]
    bound: dict[str, int]
    left: dict[str, int]

    @property
    def seconds(self) -> float | None:
        if any(share.seconds is None for share in self.shares):
            return None
        return max((share.seconds for share in self.shares if share.seconds is not None), default=0.0)

    @property
    def streams(self) -> int:
        return sum(share.streams for share in self.shares)

    @property
    def tokens(self) -> int:
        return sum(share.tokens for share in self.shares)


def absorb(lost_streams: Iterable[LostStream], survivors: Iterable[Survivor]) -> FailoverEstimate:
    """Assign each stream to the group that would resume it soonest, most constrained streams first."""
    by_group = {survivor.group: survivor for survivor in survivors}
    streams: Counter[str] = Counter()
    tokens: Counter[str] = Counter()
    seconds = dict.fromkeys(by_group, 0.0)
    held: Counter[str] = Counter()
    bound: Counter[str] = Counter()
    unplaced: Counter[str] = Counter()
    for stream in sorted(lost_streams, key=lambda c: (len(c.able), -c.tokens, c.stream)):
        able = [by_group[group] for group in sorted(stream.able) if group in by_group]
        if stream.bound:
            bound[stream.bound] += 1
        elif not able:
            unplaced["no group that is left can take it"] += 1
        elif not (free := [s for s in able if streams[s.group] < s.places]):
            unplaced["every group that could take it is full"] += 1
        elif not (fit := [s for s in free if s.room is None or held[s.group] + stream.tokens <= s.room]):
            unplaced["no KV cache that is left has room for it"] += 1
        else:
            best = min(fit, key=lambda s: (seconds[s.group] + s.estimate_seconds(stream), streams[s.group], s.group))
            seconds[best.group] += best.estimate_seconds(stream)
            streams[best.group] += 1
            tokens[best.group] += stream.uncached(best.group)
            held[best.group] += stream.tokens
    shares = tuple(
        Share(group, count, tokens[group], seconds[group] if by_group[group].rate else None)
        for group, count in sorted(streams.items())
    )
    return FailoverEstimate(shares, dict(bound), dict(unplaced))
