"""Tracks what a stream has delivered, so that reconnects cause neither duplicates nor gaps.

An event's id holds the token count and digest so far. Duplicates are dropped. After a gap or a wrong digest, the
connection counts as broken and the stream resumes from the last good id. Events without tokens (role, finish, usage)
are deduplicated by content.
"""

from __future__ import annotations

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
class _Answer:
    count: int = 0
    crc: int = 0
    letters: int = 0  # of the text; only `/generate` repeats it


class Progress:
    """`mark` is the last delivered event id, sent as `Last-Event-ID`. `begun`: the caller has received a chunk."""

    def __init__(self) -> None:
        self.mark = ""
        self.begun = False
        self.tokens = 0
        self._answers: dict[int, _Answer] = {}
        self._once: set[str] = set()  # delivered events that occur once per choice
        self._since: set[str] = set()  # other events without tokens delivered since `mark`

    def take(self, event: Event) -> Chunk | None:
        """Return the event's new content, or None. Raises Unreachable if it is inconsistent."""
        assert event.body is not None
        try:
            chunk = _generated(event.body) if "output_ids" in event.body else _chosen(event.body)
            new = self._marked(event, chunk) if event.mark else self._unmarked(chunk)
        except (ValueError, TypeError, AttributeError, KeyError, IndexError, struct.error):
            raise Unreachable("a stream event has an unexpected shape") from None
        self.begun = self.begun or new is not None
        return new

    def _marked(self, event: Event, chunk: Chunk) -> Chunk | None:
        counts, _, digest = event.mark.partition("-")
        positions = [int(one) for one in counts.split(".")]
        answer = self._answers.setdefault(chunk.index, _Answer())
        through = positions[chunk.index] if len(positions) > 1 else positions[0]
        if through <= answer.count:
            return None
        new = chunk
        if chunk.token_ids:
            before = len(chunk.token_ids) - (through - answer.count)
            if before != (answer.count if _is_cumulative(chunk) else 0):
                raise Unreachable(f"expected tokens {answer.count} to {through}, got {len(chunk.token_ids)} tokens")
            ids = chunk.token_ids[before:]
            crc = zlib.crc32(struct.pack(f"<{len(ids)}I", *ids), answer.crc)
            if int(digest, 16) != self._digest(len(positions), chunk.index, crc):
                raise Unreachable(f"digest mismatch after {through} tokens")
            new = self._cut(chunk, answer, ids)
            answer.crc = crc
        self.tokens += through - answer.count
        answer.count = through
        self.mark = event.mark
        self._since.clear()
        return new

    def _digest(self, answers: int, index: int, crc: int) -> int:
        """Return the digest of a single choice, or the digest over those of all choices."""
        if answers == 1:
            return crc
        crcs = [self._answers[i].crc if i in self._answers else 0 for i in range(answers)]
        crcs[index] = crc
        return zlib.crc32(struct.pack(f"<{answers}I", *crcs))

    def _unmarked(self, chunk: Chunk) -> Chunk | None:
        once = _once_key(chunk)
        known, said = (self._once, once) if once else (self._since, json.dumps({**chunk.body, "created": 0}))
        if said in known:
            return None
        known.add(said)
        answer = self._answers.setdefault(chunk.index, _Answer())
        return self._cut(chunk, answer, chunk.token_ids[answer.count :])

    @staticmethod
    def _cut(chunk: Chunk, answer: _Answer, ids: Sequence[int]) -> Chunk:
        """Keep only what is new."""
        if not _is_cumulative(chunk):
            return chunk
        text = chunk.text[answer.letters :]
        answer.letters = len(chunk.text)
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


def _chosen(body: Mapping[str, Any]) -> Chunk:
    """Decode a completion or chat event."""
    if not body["choices"]:
        return Chunk(body, usage=body.get("usage"))
    choice = body["choices"][0]
    text = choice["text"] if "text" in choice else choice["delta"].get("content")
    return Chunk(
        body, choice["index"], text or "", choice.get("token_ids") or (), choice.get("finish_reason"), body.get("usage")
    )


def _generated(body: Mapping[str, Any]) -> Chunk:
    finish = body["meta_info"].get("finish_reason")
    return Chunk(body, body.get("index", 0), body["text"], body["output_ids"], finish["type"] if finish else None)
