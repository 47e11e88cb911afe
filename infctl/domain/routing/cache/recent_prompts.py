"""The prompts that a gateway has sent lately. They tell how many requests will use another copy of a prefix."""

from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from infctl.domain.routing.cache.prefix import BLOCK

MAX_RECENT_PROMPTS = 32  # each routing decision reads them all
BURST_SECONDS = 2.0  # a client sends the samples of one prompt within a second, and the gateway tokenizes each


class _Prompt(NamedTuple):
    blocks: Sequence[int]
    ending: tuple[int, ...]  # blocks are whole, so two short questions after one system prompt may have the same
    arrived_at: float


class RecentPrompts:
    """A burst of one prompt, such as an RL group, counts once: it is no sign that more requests will follow."""

    def __init__(self) -> None:
        self._prompts: deque[_Prompt] = deque(maxlen=MAX_RECENT_PROMPTS)

    def add(self, blocks: Sequence[int], ids: Sequence[int], arrived_at: float) -> None:
        """Add a prompt that has at least one block."""
        prompt = _Prompt(blocks, tuple(ids[-BLOCK:]), arrived_at)
        if not any(_is_same_burst(prompt, other) for other in self._prompts):
            self._prompts.append(prompt)

    def count(self, blocks: Sequence[int], length: int) -> int:
        """Count the prompts that begin with the first `length` of `blocks`."""
        if length < 1:
            return 0
        last = length - 1
        return sum(len(other) > last and other[last] == blocks[last] for other, _, _ in self._prompts)


def _is_same_burst(prompt: _Prompt, other: _Prompt) -> bool:
    is_same_prompt = prompt.blocks[-1] == other.blocks[-1] and prompt.ending == other.ending
    return is_same_prompt and abs(prompt.arrived_at - other.arrived_at) < BURST_SECONDS
