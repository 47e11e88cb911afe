"""Chooses an engine as sglang-router 0.3.2 does with its default policy, `cache_aware`, and its default thresholds.

The router guesses each engine's cache from the prompts that it has sent there, and never asks. It compares characters
where this compares blocks of tokens, and it evicts once a minute where this evicts at once.
"""

from collections import OrderedDict, defaultdict
from collections.abc import Mapping, Sequence
from itertools import batched, takewhile

CACHE_THRESHOLD = 0.3  # a prompt follows its longest match if that is more than this share of it
# The load is out of balance if the busiest engine exceeds the idlest by both of these.
BALANCE_ABS_THRESHOLD = 64
BALANCE_REL_THRESHOLD = 1.5
MAX_TREE_TOKENS = 2**26 // 4  # for each engine; the router's limit is in characters
BLOCK_TOKENS = 16  # far less than a step adds to its conversation


def _hash_prefixes(prompt: Sequence[int]) -> list[int]:
    """Return a hash for each block, of the prompt up to that block's end."""
    prefix = 0
    return [prefix := hash((prefix, block)) for block in batched(prompt, BLOCK_TOKENS, strict=False)]


class CacheAware:
    def __init__(self) -> None:
        # By engine, the nodes of its prefix tree. The leaf that was used longest ago is first.
        self._trees: dict[str, OrderedDict[int, None]] = defaultdict(OrderedDict)

    def route(self, prompt: Sequence[int], loads: Mapping[str, int]) -> str:
        """Choose one of the engines in `loads`, which has their requests in flight, and add the prompt to its tree."""
        prefixes = _hash_prefixes(prompt)
        engine = self._choose(prefixes, loads)
        tree = self._trees[engine]
        for prefix in reversed(prefixes):
            tree[prefix] = None
            tree.move_to_end(prefix)
        while len(tree) * BLOCK_TOKENS > MAX_TREE_TOKENS:
            tree.popitem(last=False)
        return engine

    def forget(self, engine: str) -> None:
        self._trees.pop(engine, None)

    def _choose(self, prefixes: list[int], loads: Mapping[str, int]) -> str:
        idlest = min(loads, key=loads.__getitem__)
        highest_load = max(loads.values())
        if highest_load > max(loads[idlest] + BALANCE_ABS_THRESHOLD, loads[idlest] * BALANCE_REL_THRESHOLD):
            return idlest
        matches = {engine: len(list(takewhile(self._trees[engine].__contains__, prefixes))) for engine in loads}
        warmest = max(matches, key=matches.__getitem__)
        return warmest if matches[warmest] > CACHE_THRESHOLD * len(prefixes) else idlest
