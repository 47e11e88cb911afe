"""The simulated next-token distribution: logits, penalties, biases and log probabilities.

It depends only on the prefix and, with penalties, on the output so far, so a replay of prompt + k tokens gives the same
numbers. Without penalties or biases, the top token is that of `Vocabulary.choose`. As in SGLang, penalties count output
tokens only, so a replay loses them without the plugin. The order is additive penalties, repetition factor, bias.
"""

import math
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from random import Random

from infctl_daemon.engine.sim.sampling.tokens import Vocabulary, mix

_LIKELY_TOKENS = 8
_FLOOR_LOGIT = -6.0
_UNLIKELY_MASS = 0.05
_NEAR_TIE = 0.4
_UNIT = 1.0 / (1 << 64)

Entry = tuple[float, int]


@dataclass
class LogitAdjustments:
    """What one request does to the logits. `counts` holds its output tokens, kept up by the caller."""

    frequency: float = 0.0
    presence: float = 0.0
    repetition: float = 1.0
    bias: Mapping[int, float] = field(default_factory=dict)
    counts: dict[int, int] = field(default_factory=dict)

    @property
    def penalises(self) -> bool:
        return self.frequency != 0 or self.presence != 0 or self.repetition != 1

    @property
    def plain(self) -> bool:
        return not self.bias and not self.penalises

    @property
    def rewards(self) -> bool:
        """Whether a token may rise because it was said before."""
        return self.frequency < 0 or self.presence < 0 or self.repetition < 1

    def adjust(self, token: int, logit: float) -> float:
        count = self.counts.get(token, 0)
        if count:
            logit -= self.frequency * count + self.presence
            logit = logit / self.repetition if logit > 0 else logit * self.repetition
        return logit + self.bias.get(token, 0.0)


PLAIN = LogitAdjustments()


def _unlikely_logit(state: int, token: int) -> float:
    return _FLOOR_LOGIT - 6.0 * mix(state ^ (token * 0x2545F4914F6CDD1D + 1 & 0xFFFFFFFFFFFFFFFF)) * _UNIT


def best_of(tokens: Iterable[int], state: int, adjust: LogitAdjustments) -> int:
    """Return the most likely of the tokens that a grammar allows."""
    return max(tokens, key=lambda token: adjust.adjust(token, _unlikely_logit(state, token)))


class Distribution:
    """The ranking at one place. `first` is a token that comes before all others whatever the draw says."""

    def __init__(
        self,
        vocab: Vocabulary,
        state: int,
        missing: int,
        *,
        salt: int = 0,
        banned: Container[int] = (),
        first: int | None = None,
        adjust: LogitAdjustments = PLAIN,
    ) -> None:
        self._vocab = vocab
        self._state = state
        self._adjust = adjust
        raw: dict[int, float] = {}
        logit = 4.0 + mix(state + 1 & 0xFFFFFFFFFFFFFFFF) * _UNIT
        for token in vocab.draws(state, salt, missing, banned, first, _LIKELY_TOKENS):
            raw[token] = logit
            logit -= 0.1 + 0.6 * mix(state ^ len(raw)) * _UNIT
        self._raw = raw
        pool = set(raw) | set(adjust.bias)
        if adjust.rewards:
            pool |= adjust.counts.keys()
        self._pool = {token: self.logit(token) for token in pool if token not in banned}
        self._log_sum: float | None = None

    def logit(self, token: int) -> float:
        raw = self._raw.get(token)
        return self._adjust.adjust(token, _unlikely_logit(self._state, token) if raw is None else raw)

    def best(self) -> int:
        """The token with the highest logit."""
        token = max(self._pool, key=self._pool.__getitem__)
        if self._pool[token] > _FLOOR_LOGIT:
            return token
        return self._rank_vocabulary(1)[0][1]

    def sample(self, top_k: int, temperature: float, salt: int) -> int:
        """Draw one of the `top_k` most likely tokens."""
        top = self.top(min(top_k, _LIKELY_TOKENS))
        weights = [math.exp((logprob - top[0][0]) / temperature) for logprob, _ in top]
        return Random(self._state ^ salt).choices(top, weights)[0][1]

    def flip_near_tie(self, token: int) -> int:
        """Return the second most likely token if `token` is only just ahead of it, and otherwise `token`."""
        (best_logprob, best), (second_logprob, second) = self.top(2)
        return second if token == best and best_logprob - second_logprob < _NEAR_TIE else token

    def log_probability(self, token: int) -> float:
        if self._log_sum is None:
            self._log_sum = math.log(math.fsum(map(math.exp, self._pool.values())) + _UNLIKELY_MASS)
        value = min(0.0, self.logit(token) - self._log_sum)
        return round(value, 6) or 0.0

    def top(self, count: int) -> list[Entry]:
        """The `count` most likely tokens, most likely first."""
        if self._adjust.plain and count <= len(self._raw):
            return [(self.log_probability(t), t) for t in list(self._raw)[:count]]
        return self._rank_vocabulary(count)

    def of(self, tokens: Iterable[int]) -> list[Entry]:
        return [(self.log_probability(t), t) for t in tokens]

    def _rank_vocabulary(self, count: int) -> list[Entry]:
        ranked = sorted(range(self._vocab.size), key=self.logit, reverse=True)[:count]
        return [(self.log_probability(t), t) for t in ranked]


@dataclass(frozen=True)
class LogprobRequest:
    """Which log probabilities a request wants: from `start` of the prompt on (-1: none), `top` a place, and `ids`."""

    start: int = -1
    top: int = 0
    ids: Sequence[int] = ()

    def entry(
        self, distribution: Distribution, token: int
    ) -> tuple[float | None, int, list[Entry] | None, list[Entry] | None]:
        """One place: value and id of what was said, the top of the ranking, the ids asked for."""
        return (
            distribution.log_probability(token),
            token,
            distribution.top(self.top) if self.top > 0 else None,
            distribution.of(self.ids) if self.ids else None,
        )
