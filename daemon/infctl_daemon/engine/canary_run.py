"""One run of a launch's canary: the answer of every data-parallel rank, and the requests that judge it.

The requests neither read nor fill any cache. No client has their salt, and SGLang caches nothing of a request that
carries its marker for "no peer", on a unified worker too.
"""

import asyncio
import os
from collections.abc import Awaitable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from infctl.domain.errors import NotReady, Rejected
from infctl.domain.group.near_tie import is_degenerate
from infctl_daemon.engine.answer_check import SCORE_FIELDS, TokenIds, TopLogprobs, matches_known
from infctl_daemon.engine.client import ALONE, SHED, EngineClient, GenerateResult

WRONG_REVISION = "WrongRevision"


@dataclass(slots=True, kw_only=True)
class CanaryRun:
    """`timeout` applies to each request. `use_logprobs`: it is safe to ask this engine for them.

    Methods raise NotReady, or Rejected with reason `Shed` (the engine is full) or `WrongRevision` (other weights).
    """

    engine: EngineClient
    revision: str
    prompt: list[int]
    tokens: int
    ranks: int
    salt: str
    timeout: float
    use_logprobs: bool
    answers: dict[int, TokenIds] = field(default_factory=dict)  # by rank

    async def ask_ranks(self) -> None:
        """Get every rank's answer."""
        _raise_failure(await _gather(self._answer(rank) for rank in range(self.ranks)))

    async def find_wrong_rank(self, known: TokenIds) -> int | None:
        """Return a rank whose answer is wrong, even if others are full or silent; None only if all are right."""
        results = await _gather(self._is_right(rank, known) for rank in range(self.ranks))
        if False in results:
            return results.index(False)
        _raise_failure(results)
        return None

    async def matches(self, known: TokenIds) -> bool:
        return await self.find_wrong_rank(known) is None

    async def has_degenerate_logits(self) -> bool:
        """Check for NaN or flat logits, which need no known answer to be wrong. They repeat a single token."""
        answer = await self._answer(0)
        if len(answer) < 2 or answer[-1] != answer[-2]:
            return False
        top_logprobs = await self._score(0, answer[:-1])
        return top_logprobs is not None and is_degenerate(top_logprobs)

    async def _is_right(self, rank: int, known: TokenIds) -> bool:
        answer = await self._answer(rank)
        return await matches_known(
            answer, known, partial(self._generate, rank), partial(self._score, rank), partial(self._sample, rank)
        )

    async def _answer(self, rank: int) -> TokenIds:
        if rank not in self.answers:
            self.answers[rank] = await self._generate(rank, ())
        return self.answers[rank]

    async def _generate(self, rank: int, prefix: TokenIds) -> TokenIds:
        return (await self._request(rank, prefix, self.tokens - len(prefix), {})).ids

    async def _score(self, rank: int, prefix: TokenIds) -> TopLogprobs | None:
        if not self.use_logprobs:
            return None
        try:
            return (await self._request(rank, prefix, 1, SCORE_FIELDS)).top_logprobs
        except Rejected as error:
            if error.reason in (SHED, WRONG_REVISION):
                raise
            return None  # some speculative modes refuse log probabilities

    async def _sample(self, rank: int, prefix: TokenIds, sampling: Mapping[str, Any]) -> int:
        return (await self._request(rank, prefix, 1, {}, sampling)).ids[0]

    async def _request(
        self,
        rank: int,
        prefix: TokenIds,
        tokens: int,
        extra: Mapping[str, Any],
        sampling: Mapping[str, Any] | None = None,
    ) -> GenerateResult:
        # must not share a prefix with any stream's id: the engine aborts by prefix
        rid = f"canary-{os.urandom(8).hex()}"
        fields = {**ALONE, "cache_salt": self.salt, **extra}
        if self.ranks > 1:
            fields["routed_dp_rank"] = rank
        result = await self.engine.generate(
            [*self.prompt, *prefix], tokens, rid, self.timeout, sampling=sampling, fields=fields
        )
        if result.weight_version and result.weight_version != self.revision:
            message = f"weight version {result.weight_version!r}, expected {self.revision!r}"
            raise Rejected(message, reason=WRONG_REVISION)
        return result


async def _gather[T](calls: Iterable[Awaitable[T]]) -> list[T | BaseException]:
    """Ask the ranks at once: under DP attention they step together, so that costs no more than asking one."""
    return await asyncio.gather(*calls, return_exceptions=True)


def _raise_failure(results: Iterable[object]) -> None:
    """Raise a rank's error, if there is one. A silent rank says more than a full one."""
    errors = [result for result in results if isinstance(result, BaseException)]
    if errors:
        raise max(errors, key=lambda error: isinstance(error, NotReady))
