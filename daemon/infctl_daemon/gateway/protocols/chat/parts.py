"""The base for APIs that return a chat's output as a list of parts: reasoning, text and tool calls.

Parts, their order and their indexes depend only on the text, not on how it was chunked. They are therefore the same
after a failover, and a resumed response continues inside the part where the client left off.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from infctl.domain.parsing.deltas import Delta
from infctl.domain.parsing.partial_json import is_json
from infctl_daemon.gateway.protocols.chat.choice_parser import ChoiceParser
from infctl_daemon.gateway.protocols.sse import tail

Kind = Literal["reasoning", "text", "call"]


@dataclass(slots=True)
class Part:
    """The text of a call is its arguments. `name`, `call_id` and `key_field` are empty for other kinds."""

    kind: Kind
    index: int
    name: str = ""
    call_id: str = ""
    key_field: dict[str, str] = field(default_factory=dict)
    pieces: list[str] = field(default_factory=list)

    @property
    def text(self) -> str:
        return "".join(self.pieces)


class PartsEncoder(ABC):
    """A choice encoder whose subclass supplies the events. Each hook returns whole events, or b"".

    On a resume, the hooks also run for the output that the client already has, in one piece, and their result is
    dropped. Without streaming, `choice` fills `parts` the same way. `parser` is None for plain text.
    """

    def __init__(self, parser: ChoiceParser | None) -> None:
        self.parts: list[Part] = []
        self.finished: tuple[str, str | int | None] | None = None  # the engine's finish reason and matched stop
        self._parser = parser
        self._begun = False
        self._calls = 0

    @abstractmethod
    def on_start(self) -> bytes:
        """Encode the events that precede the first part."""

    @abstractmethod
    def on_open(self, part: Part) -> bytes: ...

    @abstractmethod
    def on_delta(self, part: Part, text: str) -> bytes:
        """Encode more text of the last part. `text` is never empty."""

    @abstractmethod
    def on_close(self, part: Part) -> bytes:
        """Encode the end of a part. `finished` is already set if it is the last one."""

    @abstractmethod
    def on_idle(self) -> bytes:
        """Encode an event that carries the event id of tokens whose text is held back."""

    @property
    def reasoning_tokens(self) -> int:
        return self._parser.reasoning_tokens if self._parser else 0

    @property
    def in_call(self) -> bool:
        """Whether the last part is a tool call whose arguments have not ended."""
        return self._parser is not None and self._parser.in_call

    def is_unfinished_call(self, part: Part) -> bool:
        """Tell whether a part that has ended is a cut or broken tool call."""
        if part.kind != "call":
            return False
        is_cut = self.finished is not None and part is self.parts[-1] and self.in_call
        return is_cut or not is_json(part.text)

    def tokens(self, ids: Sequence[int], text: str, event_id: bytes, comment: str) -> bytes:
        events = b"" if self._begun else self._begin()
        events += self._add("text", text) if self._parser is None else self._add_all(self._parser.feed(ids, text))
        events = events or self.on_idle()
        return events and events[:-1] + tail(event_id, comment)

    def close(self, ids: Sequence[int], text: str, *, is_cut: bool) -> Awaitable[None] | None:
        assert self._parser is not None
        return self._parser.close(ids, text, is_cut=is_cut)

    def finish(self, reason: str, matched: str | int | None, text: str) -> bytes:
        events = b"" if self._begun else self._begin()
        events += self._add("text", text) if self._parser is None else self._add_all(self._parser.last)
        self.finished = reason, matched
        return events + self.on_close(self.parts[-1]) if self.parts else events

    def choice(self, ids: Sequence[int], text: str, reason: str, matched: str | int | None) -> dict[str, Any]:
        """Complete `parts` and `finished`, from which the response's encoder builds the body."""
        self.finish(reason, matched, text)
        return {}

    def on_meta(self, meta: dict[str, Any]) -> None:  # noqa: B027
        """Ignore it: these APIs have no field for `meta_info`."""

    def _begin(self) -> bytes:
        self._begun = True
        return self.on_start()

    def _add_all(self, deltas: list[Delta]) -> bytes:
        assert self._parser is not None
        events = b""
        for kind, text in deltas:
            if kind == "call":
                call_id, key_field = self._parser.call_ids(self._calls, text)
                events += self._open("call", text, call_id, **key_field)
                self._calls += 1
            else:
                events += self._add("call" if kind == "arguments" else kind, text)
        return events

    def _add(self, kind: Kind, text: str) -> bytes:
        if not text:
            return b""
        events = b"" if self.parts and self.parts[-1].kind == kind else self._open(kind)
        part = self.parts[-1]
        part.pieces.append(text)
        return events + self.on_delta(part, text)

    def _open(self, kind: Kind, name: str = "", call_id: str = "", **key_field: str) -> bytes:
        events = self.on_close(self.parts[-1]) if self.parts else b""
        self.parts.append(Part(kind, len(self.parts), name, call_id, key_field))
        return events + self.on_open(self.parts[-1])
