"""Accumulates the log probabilities of a stream's committed tokens across attempts.

The engine's lists are cumulative within one attempt only. `on_meta` extracts the entries a frame adds, and `commit`
keeps those of delivered tokens. Prompt log probabilities come from the first attempt and are not requested again.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

# the engine's lists with one entry for each output token
_OUTPUT = ("output_token_logprobs", "output_top_logprobs", "output_token_ids_logprobs")
_LENGTH = "output_token_logprobs_length"
# requests prompt log probabilities; left out of replays, whose input includes output tokens
ABOUT_THE_PROMPT = "logprob_start_len"
OFFSETS = "offsets"  # stored in the journal next to the engine's lists
PER_ENTRY = 300  # bytes per log probability, including its copy in the engine's last frame


class Logprobs:
    """Each of `lists` has one entry per committed token; the first holds `[logprob, token id, text]`.

    `offsets` are the tokens' character offsets in the output. `prompt` has the engine's `input_*` lists.
    """

    __slots__ = ("_fresh", "_ids", "lists", "offsets", "prompt")

    def __init__(self) -> None:
        self.lists: dict[str, list[Any]] = {}
        self.offsets: list[int] = []
        self.prompt: dict[str, Any] = {}
        self._fresh: dict[str, list[Any]] = {}
        self._ids: Sequence[int] = ()

    def on_meta(self, meta: dict[str, Any], start: int, ids: Sequence[int]) -> None:
        """Extract the entries for `ids`, which begin at position `start` of the attempt, from a frame's `meta`."""
        if not self.lists and not self.prompt:
            self.prompt = {name: value for name, value in meta.items() if name.startswith("input_")}
        self._ids = ids
        self._fresh = {}
        for name in _OUTPUT:
            given = meta.get(name)
            if isinstance(given, list):
                self._fresh[name] = given[start : start + len(ids)]

    def commit(self, skip: int, count: int) -> None:
        """Keep `count` entries of the latest frame, starting at `skip`."""
        have = len(self.offsets)
        for name in _OUTPUT:
            fresh = self._fresh.get(name)
            if fresh is None and name != _OUTPUT[0]:
                continue
            known = self.lists.setdefault(name, [])
            known += [None] * (have - len(known))
            taken = (fresh or [])[skip : skip + count]
            if name == _OUTPUT[0]:
                # pad missing entries so that later ones stay aligned
                taken += [[None, token, None] for token in self._ids[skip + len(taken) : skip + count]]
            known += taken

    def between(self, start: int, end: int) -> dict[str, list[Any]]:
        """Return all lists for tokens `start` to `end` (exclusive), padded to one entry per token."""
        parts = {name: known[start:end] for name, known in (*self.lists.items(), (OFFSETS, self.offsets))}
        return {name: part + [None] * (end - start - len(part)) for name, part in parts.items()}

    def restore(self, lists: dict[str, list[Any]], prompt: dict[str, Any]) -> None:
        """Load what `between` returned for all tokens, after a takeover."""
        self.lists = {name: known for name, known in lists.items() if name in _OUTPUT}
        self.offsets = [at for at in lists.get(OFFSETS, []) if type(at) is int]
        self.prompt = prompt

    def at(self, number: int) -> tuple[float | None, list[Any]]:
        """Return an output token's log probability and its alternatives, if any."""
        return _value(self.lists.get(_OUTPUT[0], []), number), _alternatives(self.lists.get(_OUTPUT[1], []), number)

    def at_prompt(self, number: int) -> tuple[float | None, list[Any]]:
        """Do as `at`, for a prompt token. The first one has no log probability."""
        value = _value(self.prompt.get("input_token_logprobs") or [], number)
        return value, _alternatives(self.prompt.get("input_top_logprobs") or [], number)

    def into(self, meta: dict[str, Any], count: int, start: int = 0) -> dict[str, Any]:
        """Return the engine's `meta_info` with the whole stream's lists, from token `start` up to `count`."""
        merged = {**meta, **self.prompt}
        for name, known in self.lists.items():
            merged[name] = known[start:count]
        if _LENGTH in merged:
            merged[_LENGTH] = count
        return merged

    def mean(self) -> float:
        """Return the mean output log probability, by which `best_of` ranks; minus infinity without any."""
        known = [v for n in range(len(self.lists.get(_OUTPUT[0], []))) if (v := self.at(n)[0]) is not None]
        return sum(known) / len(known) if known else float("-inf")

    @property
    def size(self) -> int:
        """The approximate memory use in bytes."""
        lists = [known for known in (*self.lists.values(), *self.prompt.values()) if isinstance(known, list)]
        return PER_ENTRY * sum(_count(entry) for known in lists for entry in known)


def _count(entry: Any) -> int:
    """Count the log probabilities in one entry; a list of alternatives has several."""
    return len(entry) if isinstance(entry, list) and entry and isinstance(entry[0], list) else 1


def _value(entries: list[Any], number: int) -> float | None:
    entry = entries[number] if number < len(entries) else None
    value = entry[0] if isinstance(entry, list) and entry else None
    return float(value) if isinstance(value, int | float) else None


def _alternatives(entries: list[Any], number: int) -> list[Any]:
    entry = entries[number] if number < len(entries) else None
    if not isinstance(entry, list):
        return []
    return [one for one in entry if isinstance(one, list) and len(one) >= 2 and isinstance(one[1], int)]
