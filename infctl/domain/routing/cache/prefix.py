"""Block hashes: the names by which gateways and node daemons refer to prompt prefixes.

A hash covers its block and all tokens before it. It is Python's hash of a tuple of integers, which is the same in every
process, and twice as fast as packing the ids for a digest. A collision costs only a cache miss on the engine.
"""

import hashlib
from collections.abc import Iterable
from functools import lru_cache

BLOCK = 64  # tokens; a finer match would save only milliseconds of prefill


def block_hashes(ids: Iterable[int], parent: int = 0) -> list[int]:
    """Return a hash for each whole block of `ids`, which follow the block `parent`."""
    return [parent := hash((parent, block)) for block in zip(*[iter(ids)] * BLOCK, strict=False)]


@lru_cache(1024)
def namespace(adapter: str = "", salt: str = "", extra_key: str = "") -> int:
    """Return the number to XOR into block hashes, so that prompts that cannot share KV share no hash."""
    if not (adapter or salt or extra_key):
        return 0
    digest = hashlib.blake2b(ascii((adapter, salt, extra_key)).encode(), digest_size=8).digest()
    return int.from_bytes(digest, "big", signed=True)
