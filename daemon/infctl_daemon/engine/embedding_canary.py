"""The canary of an embedding or rerank engine. Its answer is a few numbers, which may differ within a tolerance.

They are kept in thousandths, so that groups vote on them and store them as they do token ids.
"""

import math
from dataclasses import dataclass

import msgspec

from infctl.domain.engine.embedding import RERANK, make_probe
from infctl.domain.errors import Rejected
from infctl_daemon.engine.answer_check import TokenIds
from infctl_daemon.engine.canary_run import CanaryRun

SCALE = 1000
SUMS = 16  # a vector is folded into so many sums, which keeps distances roughly as they are
TOLERANCE = 0.1  # of the known answer's length; for unit vectors, a cosine similarity of 0.995


class _Vector(msgspec.Struct):
    embedding: list[float | None]  # NaN arrives as null


class _Vectors(msgspec.Struct):
    data: tuple[_Vector]


class _Score(msgspec.Struct):
    index: int
    score: float | None


def count_numbers(task: str) -> int:
    """Return the length of an answer."""
    return len(make_probe(task, "")["documents"]) if task == RERANK else SUMS


@dataclass(slots=True, kw_only=True)
class EmbeddingCanaryRun(CanaryRun):
    """These routes cannot address a data-parallel rank. SGLang spreads the requests, one for each rank, itself."""

    text: str

    async def has_degenerate_logits(self) -> bool:
        return not any(await self._answer(0))

    async def _is_right(self, rank: int, known: TokenIds) -> bool:
        answer = await self._answer(rank)
        return len(answer) == len(known) and math.dist(answer, known) <= TOLERANCE * max(SCALE, math.hypot(*known))

    async def _generate(self, rank: int, prefix: TokenIds) -> TokenIds:
        task = self.engine.task
        response = await self.engine.embed(make_probe(task, self.text), self.timeout)
        try:
            values = _read_values(task, response)
        except msgspec.MsgspecError as error:
            raise Rejected(f"unreadable {task} response: {error}") from None
        numbers = [value for value in values if value is not None]
        if len(numbers) < len(values):
            return (0,) * self.tokens
        return tuple(round(SCALE * sum(numbers[start :: self.tokens])) for start in range(self.tokens))


def _read_values(task: str, response: bytes) -> list[float | None]:
    if task == RERANK:
        scores = msgspec.json.decode(response, type=list[_Score])
        return [entry.score for entry in sorted(scores, key=lambda entry: entry.index)]
    return msgspec.json.decode(response, type=_Vectors).data[0].embedding
