"""Tracks what a stream has delivered, so that reconnects cause neither duplicates nor gaps.

An event's id holds the token count and digest so far. Duplicates are dropped. After a gap or a wrong digest, the
connection counts as broken and the stream resumes from the last good id. Events without tokens (role, finish, usage)
are deduplicated by content.
"""

import json
import struct
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from infctl.sdk.errors import Unreachable
from infctl.sdk.events import Event


@dataclass(frozen=True, slots=True)
class Chunk:
    """One stream event: its new `text` and `token_ids`, and the full `body` that the gateway sent.

    `index` identifies the choice. `usage` is in the last chunk, if requested. `rewound`: the output restarts with this
    chunk, so discard everything before it. `migrated`: this is the first chunk from another worker.
    """

    body: Mapping[str, Any]
    index: int = 0
    text: str = ""
    token_ids: Sequence[int] = ()
    finish_reason: str | None = None
    usage: Mapping[str, int] | None = None
    rewound: bool = False
    migrated: bool = False


@dataclass(slots=True)
class _Choice:
    count: int = 0
    crc: int = 0
    characters: int = 0  # of the text; only `/generate` repeats it


class Progress:
    """`mark` is the last delivered event id, sent as `Last-Event-ID`. `begun`: the caller has received a chunk."""

    def __init__(self) -> None:
        self.mark = ""
        self.begun = False
        self.tokens = 0
        self._choices: dict[int, _Choice] = {}
        self._delivered_once: set[str] = set()  # delivered events that occur once per choice
        self._delivered_since_mark: set[str] = set()  # other events without tokens delivered since `mark`

    def take(self, event: Event) -> Chunk | None:
        """Return the event's new content, or None. Raises Unreachable if it is inconsistent."""
        assert event.body is not None
        try:
            chunk = _decode_generate(event.body) if "output_ids" in event.body else _decode_choice(event.body)
            new = self._take_with_id(event, chunk) if event.mark else self._take_without_id(chunk)
        except ValueError, TypeError, AttributeError, KeyError, IndexError, struct.error:
            raise Unreachable("a stream event has an unexpected shape") from None
        self.begun = self.begun or new is not None
        return new

    def _take_with_id(self, event: Event, chunk: Chunk) -> Chunk | None:
        counts, _, digest = event.mark.partition("-")
        positions = [int(count) for count in counts.split(".")]
        choice = self._choices.setdefault(chunk.index, _Choice())
        position = positions[chunk.index] if len(positions) > 1 else positions[0]
        if position <= choice.count:
            return None
        new = chunk
        if chunk.token_ids:
            repeated = len(chunk.token_ids) - (position - choice.count)
            if repeated != (choice.count if _is_cumulative(chunk) else 0):
                raise Unreachable(f"expected tokens {choice.count} to {position}, got {len(chunk.token_ids)} tokens")
            ids = chunk.token_ids[repeated:]
            crc = zlib.crc32(struct.pack(f"<{len(ids)}I", *ids), choice.crc)
            if int(digest, 16) != self._digest(len(positions), chunk.index, crc):
                raise Unreachable(f"digest mismatch after {position} tokens")
            new = self._drop_delivered(chunk, choice, ids)
            choice.crc = crc
        self.tokens += position - choice.count
        choice.count = position
        self.mark = event.mark
        self._delivered_since_mark.clear()
        return new

    def _digest(self, choice_count: int, index: int, crc: int) -> int:
        """Return the digest of a single choice, or the digest over those of all choices."""
        if choice_count == 1:
            return crc
        crcs = [self._choices[i].crc if i in self._choices else 0 for i in range(choice_count)]
        crcs[index] = crc
        return zlib.crc32(struct.pack(f"<{choice_count}I", *crcs))

    def _take_without_id(self, chunk: Chunk) -> Chunk | None:
        once = _once_key(chunk)
        delivered = self._delivered_once if once else self._delivered_since_mark
        key = once or json.dumps({**chunk.body, "created": 0})
        if key in delivered:
            return None
        delivered.add(key)
        choice = self._choices.setdefault(chunk.index, _Choice())
        return self._drop_delivered(chunk, choice, chunk.token_ids[choice.count :])

    @staticmethod
    def _drop_delivered(chunk: Chunk, choice: _Choice, ids: Sequence[int]) -> Chunk:
        """Keep only what is new."""
        if not _is_cumulative(chunk):
            return chunk
        text = chunk.text[choice.characters :]
        choice.characters = len(chunk.text)
        return Chunk(chunk.body, chunk.index, text, ids, chunk.finish_reason, chunk.usage)


def _is_cumulative(chunk: Chunk) -> bool:
    """Check whether an event has the whole output, as those of `/generate` do unless its group streams increments."""
    if "output_ids" not in chunk.body:
        return False
    return bool(chunk.body["meta_info"].get("completion_tokens", 0) <= len(chunk.token_ids))


def _once_key(chunk: Chunk) -> str:
    """Return a key for an event that occurs only once per choice, else ""."""
    if chunk.finish_reason is not None:
        return f"finish {chunk.index}"
    choices = chunk.body.get("choices")
    if not choices:
        return "sglext" if "sglext" in chunk.body else "usage"
    return f"role {chunk.index}" if "role" in choices[0].get("delta", ()) and not chunk.text else ""


def _decode_choice(body: Mapping[str, Any]) -> Chunk:
    """Decode a completion or chat event."""
    if not body["choices"]:
        return Chunk(body, usage=body.get("usage"))
    choice = body["choices"][0]
    text = choice["text"] if "text" in choice else choice["delta"].get("content")
    return Chunk(
        body, choice["index"], text or "", choice.get("token_ids") or (), choice.get("finish_reason"), body.get("usage")
    )


def _decode_generate(body: Mapping[str, Any]) -> Chunk:
    finish = body["meta_info"].get("finish_reason")
    return Chunk(body, body.get("index", 0), body["text"], body["output_ids"], finish["type"] if finish else None)
