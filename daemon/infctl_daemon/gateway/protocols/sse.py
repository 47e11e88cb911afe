"""Server-sent event framing, and the encoder interfaces that every client API implements.

A frame with tokens ends with `id: <p>-<crc>`: p is the number of tokens sent so far, and crc is the CRC-32 of their ids
(4 bytes each, little endian). With several choices, p is `<p0>.<p1>...` and crc covers the choices' digests in order.
Finish, usage and [DONE] frames have no id line. Comments go inside a data block, before its id line, because a
comment-only block breaks the official OpenAI client. A response without ids has no comments either, only `data:` lines
and blank ones, because some clients parse every other line as JSON.
"""

from collections.abc import Awaitable, Sequence
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.protocols.usage import Usage
from infctl_daemon.gateway.request.generation import GenerationJob

encode: Final = msgspec.json.Encoder().encode
DONE: Final = b"data: [DONE]\n\n"
BLANK: Final = b"\n\n"  # a keep-alive that parsers of lines and of blocks both skip
EVENT_ID: Final = b"id: %d-%08x\n\n"  # event id of a single-choice response: position and digest
NO_EVENT_ID: Final = b"%.0a%.0a\n"  # takes the same arguments, and prints only the blank line that ends the frame


def tail(event_id: bytes, comment: str) -> bytes:
    """Return what follows a token frame's data line. `event_id` is the id line, including the blank line after it."""
    return b": %s\n%s" % (comment.encode(), event_id) if comment else event_id


def data(body: Any) -> bytes:
    """Encode a frame without tokens."""
    return b"data: " + encode(body) + b"\n\n"


def event(name: str, /, **fields: Any) -> bytes:
    """Encode a named event, whose data repeats the name as its `type`."""
    return b"event: %s\n" % name.encode() + data({"type": name, **fields})


class Opening(NamedTuple):
    """What is known of a response before its request is prepared. `created` is in epoch seconds.

    `rid` is the client's own id, and `echo` has the fields that the Responses API repeats. `asks_for_ids`: the client
    knows infctl's stream format. `has_usage`: it expects the usage so far in every chunk.
    """

    request_id: str
    created: int = 0
    model: str = ""
    rid: str = ""
    echo: dict[str, Any] | None = None
    asks_for_ids: bool = False
    has_usage: bool = False


class ChoiceEncoder(Protocol):
    """Encodes one choice of a response."""

    def tokens(self, ids: Sequence[int], text: str, event_id: bytes, comment: str) -> bytes:
        """Encode a frame with `ids` and the `text` that they complete. `event_id` is its id line."""
        ...

    def finish(self, reason: str, matched: str | int | None, text: str) -> bytes: ...

    def choice(self, ids: Sequence[int], text: str, reason: str, matched: str | int | None) -> dict[str, Any]:
        """Return the complete choice, for a non-streaming response."""
        ...

    def on_meta(self, meta: dict[str, Any]) -> None:
        """Store the engine's `meta_info`, if this API can return it."""
        ...


class ParsingChoiceEncoder(ChoiceEncoder, Protocol):
    """A choice encoder that parses reasoning and tool calls, possibly with the help of a worker."""

    @property
    def reasoning_tokens(self) -> int: ...

    def close(self, ids: Sequence[int], text: str, *, is_cut: bool) -> Awaitable[None] | None:
        """Parse the remaining output. Call it, and await any result, before `finish` or `choice`."""
        ...


class ResponseEncoder(Protocol):
    """Encodes one response: creates its choice encoders and adds the fields that they share."""

    shows_abort: bool = False  # the API has the finish reason `abort`

    def choice_encoder(self, number: int, stream: str, job: GenerationJob) -> ChoiceEncoder: ...

    def replace(self, earlier: ResponseEncoder) -> None:
        """Take over from an encoder that has had no token yet, because the request moved to another variant."""
        return None

    def keep_alive(self, number: int, *, asks_for_ids: bool) -> bytes:
        """Return an event that changes no answer, or b"" if the API has none. The choice `number` has not finished.

        Some clients time out unless their parser yields events, whatever else arrives.
        """
        return b""

    def skip_start(self) -> None:
        """Leave out what the first keep-alive has sent before there was an encoder. Call it before `choice_encoder`."""
        return None

    def final_frames(self, usage: Usage) -> bytes:
        """Return the final frames of a successful stream."""
        ...

    def body(self, choices: list[dict[str, Any]], usage: Usage) -> Any: ...

    def error_frames(self, error: ClientError, usage: Usage) -> bytes:
        """Return the last frames of a stream that failed after its headers were sent. No [DONE] follows them."""
        return data(error.body)
