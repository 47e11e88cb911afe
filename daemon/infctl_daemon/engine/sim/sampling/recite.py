"""Scripted output (`--sim-recite`): a chat that contains `Say exactly: TEXT` gets TEXT as its response.

The next token still depends only on the prefix, so a replay of prompt + k tokens returns the rest.
"""

from collections.abc import Sequence
from typing import Any

from infctl_daemon.engine.sim.model import SPECIALS

MARK = "Say exactly: "
_END = SPECIALS[1]
_TURN = SPECIALS.index("<|assistant|>")


def recital(ids: Sequence[int], tokenizer: Any) -> list[int] | None:
    """What is left to be said after this prompt; None where it asks for nothing."""
    if _TURN not in ids:
        return None
    turn = max(at for at, token in enumerate(ids) if token == _TURN)
    _, mark, rest = tokenizer.decode(list(ids[:turn]), skip_special_tokens=False).rpartition(MARK)
    if not mark:
        return None
    scripted_ids = list(tokenizer.encode(rest.partition(_END)[0], add_special_tokens=False).ids)
    output_ids = list(ids[turn + 2 :])  # a line feed follows the turn's mark
    for count in range(min(len(scripted_ids), len(output_ids)), 0, -1):
        if output_ids[len(output_ids) - count :] == scripted_ids[:count]:
            return scripted_ids[count:]
    return scripted_ids
