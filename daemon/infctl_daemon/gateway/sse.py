"""Server-sent events as clients get them, whatever the surface: marks, comments, errors, the end.

A frame that carries tokens ends with `id: <p>-<crc>`: p counts the tokens of the stream through this frame, crc is
the crc32 over those ids (each as 4 bytes, little endian). With several answers in one response p is `<p0>.<p1>...`
and crc goes over the answers' own digests, in order. Finish, usage and [DONE] frames have no id line.
Comments stand inside a data block, before its id line: a block of its own breaks the official client (docs/design.md).
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Awaitable, Sequence
from typing import Any, Final, Protocol

import msgspec

from infctl.domain.request_events import ErrorType
from infctl_daemon.gateway.asked import Job
from infctl_daemon.gateway.usage import Usage

encode: Final = msgspec.json.Encoder().encode
DONE: Final = b"data: [DONE]\n\n"
MARK: Final = b"id: %d-%08x\n\n"  # of a response with one answer: position and digest
_one: Final = struct.Struct("<I").pack


def packed(ids: Sequence[int]) -> bytes:
    """As their digest takes them."""
    return _one(ids[0]) if len(ids) == 1 else struct.pack(f"<{len(ids)}I", *ids)


def crc_of(ids: Sequence[int], crc: int = 0) -> int:
    """Go on with `crc` over more ids."""
    return zlib.crc32(packed(ids), crc)


def tail(mark: bytes, comment: str) -> bytes:
    """What follows the data line of a frame with tokens; `mark` is its id line with the blank one."""
    return b": %s\n%s" % (comment.encode(), mark) if comment else mark


def data(body: Any) -> bytes:
    """A frame without tokens."""
    return b"data: " + encode(body) + b"\n\n"


class Surface(Protocol):
    """How one answer looks on the wire."""

    @property
    def repeats(self) -> bool:
        """It can hand on what an engine said, as `GenerateSurface.repeat` does."""
        ...

    def tokens(self, ids: Sequence[int], text: str, mark: bytes, comment: str) -> bytes:
        """A frame with `ids`, which make `text` showable; `mark` is its id line, and ends it."""
        ...

    def finish(self, reason: str, matched: str | int | None, text: str) -> bytes: ...

    def choice(self, ids: Sequence[int], text: str, reason: str, matched: str | int | None) -> dict[str, Any]:
        """The whole answer, for a client that did not ask for a stream."""
        ...

    def absorb(self, meta: dict[str, Any]) -> None:
        """What the engine says beside the tokens, where a surface can show it."""
        ...


class Reader(Protocol):
    """Who follows a stream, and is told of its tokens and its end as they come. Its client has `position` of them."""

    position: int

    def hear(self, told: dict[str, Any]) -> None:
        """What the engine says beside the tokens."""
        ...

    def tokens(self, ids: Sequence[int], text: str, position: int, crc: int, note: str) -> None:
        """`ids` end at token number `position`; `crc` goes over all through it."""
        ...

    def finish(self, reason: str, matched: str | int | None, text: str) -> None: ...

    def fail(self, error: ErrorType, message: str, code: str | None = None) -> None: ...

    def cut(self) -> None: ...


class ReadableSurface(Surface, Protocol):
    """One whose text is taken apart, for which a worker may be needed."""

    @property
    def reasoning_tokens(self) -> int: ...

    def close(self, text: str) -> Awaitable[None] | None:
        """Take the last of the text, before `finish` or `choice`. What comes back must be awaited first."""
        ...


class Form(Protocol):
    """How one client's response looks: its answers, and what is said once for all of them."""

    def surface(self, number: int, stream: str, job: Job) -> Surface: ...

    def closing(self, usage: Usage) -> bytes:
        """The last bytes of a stream that went well."""
        ...

    def whole(self, choices: list[dict[str, Any]], usage: Usage) -> Any: ...


def error_frame(body: dict[str, Any]) -> bytes:
    """The last frame of a stream that failed: no [DONE] follows."""
    return data(body)
