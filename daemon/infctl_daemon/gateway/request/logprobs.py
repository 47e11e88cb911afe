"""Accumulates the log probabilities of a stream's committed tokens across attempts.

The engine's lists are cumulative within one attempt only. `on_meta` extracts the entries a frame adds, and `commit`
keeps those of delivered tokens. Prompt log probabilities come from the first attempt and are not requested again.
"""

from collections.abc import Sequence
from typing import Any

# the engine's lists with one entry for each output token
_OUTPUT_LISTS = ("output_token_logprobs", "output_top_logprobs", "output_token_ids_logprobs")
_LENGTH = "output_token_logprobs_length"
# requests prompt log probabilities; left out of replays, whose input includes output tokens
PROMPT_LOGPROBS_FIELD = "logprob_start_len"
OFFSETS = "offsets"  # stored in the journal next to the engine's lists
BYTES_PER_ENTRY = 300  # bytes per log probability, including its copy in the engine's last frame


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
        for name in _OUTPUT_LISTS:
            entries = meta.get(name)
            if isinstance(entries, list):
                self._fresh[name] = entries[start : start + len(ids)]

    def commit(self, skip: int, count: int) -> None:
        """Keep `count` entries of the latest frame, starting at `skip`."""
        committed = len(self.offsets)
        for name in _OUTPUT_LISTS:
            fresh = self._fresh.get(name)
            if fresh is None and name != _OUTPUT_LISTS[0]:
                continue
            entries = self.lists.setdefault(name, [])
            entries += [None] * (committed - len(entries))
            new_entries = (fresh or [])[skip : skip + count]
            if name == _OUTPUT_LISTS[0]:
                # pad missing entries so that later ones stay aligned
                new_entries += [[None, token, None] for token in self._ids[skip + len(new_entries) : skip + count]]
            entries += new_entries

    def between(self, start: int, end: int) -> dict[str, list[Any]]:
        """Return all lists for tokens `start` to `end` (exclusive), padded to one entry per token."""
        parts = {name: entries[start:end] for name, entries in (*self.lists.items(), (OFFSETS, self.offsets))}
        return {name: part + [None] * (end - start - len(part)) for name, part in parts.items()}

    def restore(self, lists: dict[str, list[Any]], prompt: dict[str, Any]) -> None:
        """Load what `between` returned for all tokens, after a takeover."""
        self.lists = {name: entries for name, entries in lists.items() if name in _OUTPUT_LISTS}
        self.offsets = [offset for offset in lists.get(OFFSETS, []) if type(offset) is int]
        self.prompt = prompt

    def at(self, number: int) -> tuple[float | None, list[Any]]:
        """Return an output token's log probability and its alternatives, if any."""
        return _logprob_at(self.lists.get(_OUTPUT_LISTS[0], []), number), _alternatives_at(
            self.lists.get(_OUTPUT_LISTS[1], []), number
        )

    def at_prompt(self, number: int) -> tuple[float | None, list[Any]]:
        """Do as `at`, for a prompt token. The first one has no log probability."""
        value = _logprob_at(self.prompt.get("input_token_logprobs") or [], number)
        return value, _alternatives_at(self.prompt.get("input_top_logprobs") or [], number)

    def into(self, meta: dict[str, Any], count: int, start: int = 0) -> dict[str, Any]:
        """Return the engine's `meta_info` with the whole stream's lists, from token `start` up to `count`."""
        merged = {**meta, **self.prompt}
        for name, entries in self.lists.items():
            merged[name] = entries[start:count]
        if _LENGTH in merged:
            merged[_LENGTH] = count
        return merged

    def mean(self) -> float:
        """Return the mean output log probability, by which `best_of` ranks; minus infinity without any."""
        logprobs = [
            logprob
            for number in range(len(self.lists.get(_OUTPUT_LISTS[0], [])))
            if (logprob := self.at(number)[0]) is not None
        ]
        return sum(logprobs) / len(logprobs) if logprobs else float("-inf")

    @property
    def size(self) -> int:
        """The approximate memory use in bytes."""
        lists = [entries for entries in (*self.lists.values(), *self.prompt.values()) if isinstance(entries, list)]
        return BYTES_PER_ENTRY * sum(_count_logprobs(entry) for entries in lists for entry in entries)


def empty_lists(extra: dict[str, Any]) -> dict[str, Any]:
    """Return the lists that a request with the fields `extra` asks for. SGLang has them even without a token."""
    if not extra.get("return_logprob"):
        return {}
    kinds = ["token_logprobs"]
    if extra.get("top_logprobs_num"):
        kinds.append("top_logprobs")
    if extra.get("token_ids_logprob"):
        kinds.append("token_ids_logprobs")
    return {f"{side}_{kind}": [] for kind in kinds for side in ("input", "output")} | {_LENGTH: 0}


def _count_logprobs(entry: Any) -> int:
    """Count the log probabilities in one entry; a list of alternatives has several."""
    return len(entry) if isinstance(entry, list) and entry and isinstance(entry[0], list) else 1


def _logprob_at(entries: list[Any], number: int) -> float | None:
    entry = entries[number] if number < len(entries) else None
    value = entry[0] if isinstance(entry, list) and entry else None
    return float(value) if isinstance(value, int | float) else None


def _alternatives_at(entries: list[Any], number: int) -> list[Any]:
    entry = entries[number] if number < len(entries) else None
    if not isinstance(entry, list):
        return []
    return [
        alternative
        for alternative in entry
        if isinstance(alternative, list) and len(alternative) >= 2 and isinstance(alternative[1], int)
    ]
