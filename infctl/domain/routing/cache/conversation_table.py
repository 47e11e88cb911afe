"""The conversations that a gateway knows, from its own requests and from its peers' reports (ADR 36).

Invariants: it holds only hashes, and at most `MAX_CONVERSATIONS`. A wrong entry costs a cache miss or a wait, never a
wrong answer (R9). Times are monotonic seconds.
"""

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from functools import cached_property
from operator import itemgetter
from statistics import median_low

from infctl.domain.routing.cache.prefix import BLOCK
from infctl.domain.routing.tenant import Tenant
from infctl.domain.value import replace, value

MAX_CONVERSATIONS = 20_000  # at under a kilobyte each; 200 replicas with full caches hold fewer long ones
# A conversation keeps its first forks, for the system prompt, tools and documents, and its last, for sub-agents. Those
# in between are known from the conversations that left there.
FIRST_FORKS = 4
LAST_FORKS = 12
MAX_PAUSES = 4  # their median ignores one break for a person, and follows a change within three steps
MAX_PAUSE_SECONDS = 40.0  # with longer ones, a prefill at each step costs less than memory that stands idle
PAUSES_UNTIL_END = 3.0  # an absence of so many usual pauses, and of
END_SECONDS = 5.0  # so many seconds more, is taken for the end. A client retries sooner.
MAX_RETRY_SECONDS = 30.0  # after which a prompt that was waiting comes as a new one; clients back off for less
MAX_STEP_SECONDS = 60.0  # without a report; the gateway that ran the step may be dead

Place = tuple[str, int]  # a launch, and the number of one of its caches
Fork = tuple[int, int]  # the last block of a prefix that several conversations share, and the tokens up to there


@value
class Conversation:
    """A context of `tokens`. Its next step is a prompt that contains the block `tip`.

    A request is open, or the last one ended at `seen_at`. `pauses` are the latest times between two steps. It has had
    room in `home` since `placed_at`, unless it is waiting. Until `target_until`, a gateway may be prefilling it at
    `target`. `placements` counts the changes of these places, and `misses` the steps that found it evicted. `key` and
    `weight` are those of its API key.
    """

    id: int
    tip: int
    tokens: int
    seen_at: float
    is_open: bool = True
    priority: int = 0
    pauses: tuple[float, ...] = ()
    forks: tuple[Fork, ...] = ()
    waiting_since: float | None = None
    home: Place | None = None
    placed_at: float = 0.0
    target: Place | None = None
    target_until: float = 0.0
    placements: int = 0
    misses: int = 0
    key: str = ""
    weight: float = 1.0

    @property
    def tenant(self) -> Tenant:
        return Tenant(self.priority, self.key, self.weight)

    @property
    def pause(self) -> float:
        return median_low(self.pauses) if self.pauses else 0.0

    @property
    def is_returning(self) -> bool:
        """Whether it has come back before, and soon."""
        return bool(self.pauses) and self.pause <= MAX_PAUSE_SECONDS

    @property
    def shared_blocks(self) -> int:
        return self.forks[-1][1] // BLOCK if self.forks else 0

    def is_live(self, now: float) -> bool:
        absence = now - self.seen_at
        if self.is_open:
            return absence < MAX_STEP_SECONDS
        return absence < END_SECONDS or (self.is_returning and absence < END_SECONDS + PAUSES_UNTIL_END * self.pause)

    def is_moving(self, now: float) -> bool:
        return self.target is not None and now < self.target_until

    def begin_step(self, tip: int, tokens: int, now: float) -> Conversation:
        """Return the conversation with a new step open.

        A retry of a step that was waiting keeps its turn. A conversation that was taken for ended begins one.
        """
        pauses = self.pauses
        waiting_since = self.waiting_since if now - self.seen_at < MAX_RETRY_SECONDS else None
        if self.waiting_since is None:
            pause = 0.0 if self.is_open else now - self.seen_at  # a peer has not reported the end yet
            pauses = (*pauses, round(pause, 1))[-MAX_PAUSES:]
        placed_at = self.placed_at if self.is_live(now) else now
        step = replace(self, tip=tip, tokens=tokens, seen_at=now, is_open=True, pauses=pauses)
        return replace(step, placed_at=placed_at, waiting_since=waiting_since)

    def add_fork(self, fork: Fork) -> Conversation:
        return replace(self, forks=_limit_forks(sorted({*self.forks, fork}, key=itemgetter(1))))

    def place_at(self, home: Place, now: float) -> Conversation:
        if home == self.home and self.waiting_since is None:
            return self
        return replace(self, home=home, placed_at=now, target=None, waiting_since=None, placements=self.placements + 1)

    def wait_for(self, home: Place, arrived_at: float) -> Conversation:
        since = arrived_at if self.waiting_since is None else self.waiting_since
        return replace(self, home=home, target=None, waiting_since=since, placements=self.placements + 1)

    def move_to(self, target: Place | None, until: float = 0.0) -> Conversation:
        return replace(self, target=target, target_until=until, placements=self.placements + 1)

    def shift_times(self, seconds: float) -> Conversation:
        """Add `seconds` to all its times.

        Reports carry times from the moment of the report, because hosts' clocks differ.
        """
        return replace(
            self,
            seen_at=round(self.seen_at + seconds, 2),
            waiting_since=None if self.waiting_since is None else round(self.waiting_since + seconds, 2),
            placed_at=round(self.placed_at + seconds, 2),
            target_until=round(self.target_until + seconds, 2),
        )


def _limit_forks(forks: list[Fork]) -> tuple[Fork, ...]:
    return (*forks[:FIRST_FORKS], *forks[FIRST_FORKS:][-LAST_FORKS:])


def count_shared(blocks: Sequence[int], others: Sequence[int], known: int) -> int:
    """Count the leading blocks that two prompts share; 0 if they are no more than the `known` ones."""
    most = min(len(blocks), len(others))
    if known >= most or blocks[known] != others[known]:
        return 0
    return bisect_left(range(most), True, known, key=lambda index: blocks[index] != others[index])


class Residents:
    """The conversations in one cache. They need `tokens` together, in which a shared prefix counts once."""

    def __init__(self, conversations: Iterable[Conversation]) -> None:
        self.by_id = {conversation.id: conversation for conversation in conversations}
        self.returning = [conversation for conversation in self.by_id.values() if conversation.is_returning]
        self.paused = [conversation for conversation in self.returning if not conversation.is_open]
        self.tokens = 0
        self._holders: Counter[int] = Counter()
        shared: dict[int, int] = {}  # by fork: the tokens since the fork before it
        for conversation in self.by_id.values():
            start = 0
            for block, end in conversation.forks:
                shared[block] = min(shared.get(block, end), end - start)
                self._holders[block] += 1
                start = end
            self.tokens += conversation.tokens - start
        self.tokens += sum(shared.values())

    def count_own(self, conversation: Conversation) -> int:
        """Count the tokens of a conversation that no other resident has."""
        counted = self.by_id.get(conversation.id)
        counted_forks = dict(counted.forks) if counted else {}
        shared = (end for block, end in conversation.forks if self._holders[block] > (block in counted_forks))
        return conversation.tokens - max(shared, default=0)

    @cached_property
    def returning_tokens(self) -> int:
        """The tokens that the returning conversations have to themselves."""
        return sum(map(self.count_own, self.returning))

    @cached_property
    def tokens_by_tenant(self) -> dict[Tenant, int]:
        by_tenant: dict[Tenant, list[Conversation]] = defaultdict(list)
        for conversation in self.by_id.values():
            by_tenant[conversation.tenant].append(conversation)
        return {tenant: Residents(conversations).tokens for tenant, conversations in by_tenant.items()}

    def count_first_steps(self, beside: Conversation) -> int:
        """Count the tokens that the other open requests add, if they are not known to have a next step soon."""
        others = [other for other in self.by_id.values() if other.id != beside.id]
        without_first_steps = Residents(other for other in others if other.is_returning or not other.is_open)
        return Residents(others).tokens - without_first_steps.tokens

    def count_with(self, conversation: Conversation) -> int:
        return self.tokens if conversation.id in self.by_id else self.tokens + self.count_own(conversation)


class ConversationTable:
    """Blocks are XORed with a `space`, so that prompts which cannot share KV share no hash."""

    def __init__(self) -> None:
        self._by_id: dict[int, Conversation] = {}  # the least recently changed first
        self._by_tip: dict[int, int] = {}
        self._by_place: dict[Place, dict[int, None]] = {}  # at least the live ones
        self._forks: dict[int, int] = {}  # with the number of conversations that have each

    def __len__(self) -> int:
        return len(self._by_id)

    def get(self, conversation_id: int) -> Conversation | None:
        return self._by_id.get(conversation_id)

    def find(self, blocks: Sequence[int], space: int) -> Conversation | None:
        """Return the longest conversation that a prompt continues."""
        tip = next(filter(self._by_tip.__contains__, map(space.__xor__, reversed(blocks))), None)
        return None if tip is None else self._by_id[self._by_tip[tip]]

    def find_forks(self, blocks: Sequence[int], space: int) -> tuple[Fork, ...]:
        keys = enumerate(map(space.__xor__, blocks), 1)
        return _limit_forks([(key, number * BLOCK) for number, key in keys if key in self._forks])

    def list_places(self) -> list[Place]:
        return list(self._by_place)

    def list_live(self, place: Place, now: float) -> list[Conversation]:
        """Return those that are at home in a cache, wait for it, or are moving there."""
        ids = self._by_place.pop(place, ())
        live = [conversation for conversation in map(self._by_id.__getitem__, ids) if conversation.is_live(now)]
        if live:
            self._by_place[place] = dict.fromkeys(conversation.id for conversation in live)
        return [conversation for conversation in live if conversation.home == place or conversation.is_moving(now)]

    def put(self, conversation: Conversation) -> None:
        self._remove(conversation.id)
        self._by_id[conversation.id] = conversation
        # If two gateways have each begun an entry for one conversation, all go on with the same one.
        twin = self._by_id.get(self._by_tip.get(conversation.tip, -1))
        if twin is None or twin.id > conversation.id or not twin.is_live(conversation.seen_at):
            self._by_tip[conversation.tip] = conversation.id
        for place in filter(None, (conversation.home, conversation.target)):
            self._by_place.setdefault(place, {})[conversation.id] = None
        for block, _ in conversation.forks:
            self._forks[block] = self._forks.get(block, 0) + 1
        if len(self._by_id) > MAX_CONVERSATIONS:
            self._remove(next(iter(self._by_id)))

    def merge(self, reported: Conversation) -> Conversation:
        """Return a peer's version combined with ours. One gateway may move it while another runs its next step."""
        known = self._by_id.get(reported.id, reported)
        stepped = reported if reported.seen_at >= known.seen_at else known
        placed = reported if reported.placements >= known.placements else known
        return replace(
            stepped,
            waiting_since=placed.waiting_since,
            home=placed.home,
            placed_at=placed.placed_at,
            target=placed.target,
            target_until=placed.target_until,
            placements=placed.placements,
            misses=max(reported.misses, known.misses),
        )

    def _remove(self, conversation_id: int) -> None:
        if (conversation := self._by_id.pop(conversation_id, None)) is None:
            return
        if self._by_tip.get(conversation.tip) == conversation_id:
            del self._by_tip[conversation.tip]
        for place in filter(None, (conversation.home, conversation.target)):
            ids = self._by_place.get(place, {})
            ids.pop(conversation_id, None)
            if not ids:
                self._by_place.pop(place, None)
        for block, _ in conversation.forks:
            if others := self._forks.pop(block) - 1:
                self._forks[block] = others
