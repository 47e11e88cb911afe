"""Finds a prompt's highest id and its block hashes, without reading again what an earlier prompt began with.

An agent sends its whole conversation in each step. Only results are cached, under Python's keyed hash of the ids, for
which a client cannot construct a collision.
"""

from array import array
from collections import OrderedDict
from typing import NamedTuple

from infctl.domain.routing.cache.prefix import BLOCK, block_hashes

SLICE_TOKENS = 32 * BLOCK  # a step reads at most this many old ids, about twice as many as it adds
MAX_SLICES = 8192  # 140 conversations of 120,000 tokens, in about 14 MB


class Scan(NamedTuple):
    highest_id: int
    blocks: list[int]


_cache: OrderedDict[tuple[int, int], Scan] = OrderedDict()  # by the previous block and the ids; oldest first


def scan(ids: array[int]) -> Scan:
    highest_id = 0
    blocks: list[int] = []
    for start in range(0, len(ids), SLICE_TOKENS):
        part = _scan_slice(ids[start : start + SLICE_TOKENS], blocks[-1] if blocks else 0)
        highest_id = max(highest_id, part.highest_id)
        blocks += part.blocks
    return Scan(highest_id, blocks)


def _scan_slice(ids: array[int], parent: int) -> Scan:
    key = (parent, hash(ids.tobytes()))
    if (result := _cache.pop(key, None)) is None:
        unpacked = ids.tolist()
        result = Scan(max(unpacked), block_hashes(unpacked, parent))
    if len(ids) == SLICE_TOKENS:
        _cache[key] = result
        if len(_cache) > MAX_SLICES:
            _cache.popitem(last=False)
    return result
