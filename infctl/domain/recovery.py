"""What replays may cost at once, who goes first, and whether it is worth beginning (R8).

A replay prefills again what its worker had: prompt and committed tokens. What fits into the budget goes at once, but no
more requests than the groups that are left can begin with soon; the rest follows as others get their first token.
"""

from __future__ import annotations

from infctl.domain.admission import RANK, Priority

FLOOR = 65_536  # tokens: a small load is never held back
SLACK = 1.25  # of the largest group's load: streams go on while it is counted
EACH = 64  # replays that wait for their first token, by group: enough to keep it busy
LONG = 1024  # tokens: a shorter prefill says nothing of a worker's speed
DOUBT = 2.0  # a worker may be this much faster than it was ever seen
WAVE = 0.5  # seconds for which replays that had to wait follow each other without a break
EBB = 2.0  # seconds at most for which the next wave waits for the end of that one


def budget(largest_load: int, of_pool: int) -> int:
    """Tokens that may be prefilled again at once; `of_pool` is the operator's own figure, 0: none was given."""
    return of_pool or max(FLOOR, int(largest_load * SLACK))


def fits(cost: int, in_flight: int, allowed: int) -> bool:
    """One alone always does, however long it is."""
    return not in_flight or in_flight + cost <= allowed


def at_once(groups: int) -> int:
    """How many replays may wait for their first token while so many groups take them."""
    return EACH * max(1, groups)


def begins(cost: int, in_flight: int, replays: int, most: int) -> bool:
    """Whether the groups can begin with one more soon: short ones are over in no time, however many they are."""
    return replays < most or in_flight + cost <= FLOOR


class Wave:
    """Replays of one model that follow each other without a break. After `WAVE` they run out before more are sent.

    An engine prefills before it decodes: while there is always one more replay, its other streams stand still. One
    that is stuck in a queue holds the rest up once, for `EBB`. Times are monotonic seconds.
    """

    def __init__(self) -> None:
        self._since: float | None = None  # somebody had to wait
        self._aboard: set[str] = set()

    def sent(self, stream: str) -> None:
        self._aboard.add(stream)

    def landed(self, stream: str) -> None:
        self._aboard.discard(stream)
        if not self._aboard:
            self._since = None

    def admits(self, now: float, *, room: bool) -> bool:
        """`room`: the budgets have it for one more."""
        if self._since is not None and now >= self._since + WAVE + EBB:
            self._since = None
            self._aboard.clear()
        if self._since is None and not room and self._aboard:
            self._since = now
        return room and (self._since is None or now < self._since + WAVE)


def urgency(priority: Priority, left: int) -> tuple[int, int]:
    """The higher class first, then who is nearest to its end: it frees its place soonest. `left` in tokens."""
    return RANK[priority], left


def faster(rate: float, tokens: int, seconds: float) -> float:
    """Tokens a second in prefill, after one more took `seconds` from dispatch to first token.

    That time holds waiting, too, so the best of what was seen is nearest to the truth; it fades slowly.
    """
    if tokens < LONG or seconds <= 0:
        return rate
    seen = tokens / seconds
    return seen if seen > rate else rate + (seen - rate) * 0.02


def in_time(cost: int, rate: float, left: float) -> bool:
    """Whether a first token can come within `left` seconds; what nobody knows (`rate` 0.0) is tried."""
    return rate <= 0 or cost / (rate * DOUBT) <= left
