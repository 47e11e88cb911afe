"""SGLang's `/generate` on the wire: cumulative frames in the engine's shape, the stream's id in place of the rid."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import msgspec

from infctl_daemon.gateway.asked import Bundle, Job
from infctl_daemon.gateway.frames import LONG, Frame
from infctl_daemon.gateway.sse import DONE, MARK, data, encode, tail
from infctl_daemon.gateway.usage import Usage

read_ids: Final = msgspec.json.Decoder(list[int]).decode
read_text: Final = msgspec.json.Decoder(str).decode
_TEXT: Final = b'data: {"text":"'
_IDS: Final = b'","output_ids":['
_ENDING: Final = b"%d%b%b" + MARK


class GenerateForm:
    """One response: an answer, or a list of them where the engine would give a list."""

    def __init__(self, bundle: Bundle, revision: str) -> None:
        self._listed = bundle.listed
        self._revision = revision

    def surface(self, number: int, stream: str, job: Job) -> GenerateSurface:
        return GenerateSurface(stream, job, self._revision, number if self._listed else None)

    def closing(self, usage: Usage) -> bytes:
        return DONE

    def whole(self, choices: list[dict[str, Any]], usage: Usage) -> Any:
        return choices if self._listed else choices[0]


class GenerateSurface:
    """One answer; `number` tells it from the others of a list.

    Each frame repeats all of them: what the last one said is kept as bytes, so that a token costs the same at any
    length, but for their copying.
    """

    def __init__(self, stream: str, job: Job, revision: str, number: int | None = None) -> None:
        self._stream = stream
        self._prompt = len(job.prompt_ids)
        self._logprobs = job.logprobs
        self._revision = revision
        self._number = number
        self._count = 0
        self._head = self._end = b""  # of a frame's `meta_info`, where it never changes but for the count
        self._engine_meta: dict[str, Any] = {}
        self._said = bytearray()  # the text as JSON has it
        self._listed = bytearray()
        if number is None and job.logprobs is None:
            meta, _, end = encode(self._body((), "", None)["meta_info"]).rpartition(b"0")
            self._head, self._end = b'],"meta_info":' + meta, end + b"}\n"

    def tokens(self, ids: Sequence[int], text: str, mark: bytes, comment: str) -> bytes:
        said, listed = self._said, self._listed
        said += encode(text)[1:-1]
        if listed and ids:
            listed += b","
        listed += b"%d" % ids[0] if len(ids) == 1 else encode(ids)[1:-1]
        self._count += len(ids)
        if self._engine_meta or not self._head:
            return b"data: " + encode(self._body(self._all_ids(), self._all_text(), None)) + b"\n" + tail(mark, comment)
        count = b"%d" % self._count
        return b"".join((_TEXT, said, _IDS, listed, self._head, count, self._end, tail(mark, comment)))

    @property
    def repeats(self) -> bool:
        return bool(self._head) and not self._engine_meta

    @property
    def ending(self) -> bytes:
        """What `repeat` says behind the ids, as a format for their count (twice) and their digest."""
        return self._head.replace(b"%", b"%%") + b"%d" + self._end + MARK

    def repeat(self, frame: Frame, count: int, crc: int, comment: str) -> Sequence[bytes | memoryview]:
        """As `tokens`, in pieces: a frame with all `count` ids, whose text nobody has looked at. It is told to `tokens`
        later, before anything else is.
        """
        begin, end = frame.begin, frame.end
        said = frame.raw[begin:end] if end - begin < LONG else memoryview(frame.raw)[begin:end]
        noted = b": %s\n" % comment.encode() if comment else b""
        return said, self._head, _ENDING % (count, self._end, noted, count, crc)

    def _all_ids(self) -> list[int]:
        return read_ids(b"[%s]" % self._listed)

    def _all_text(self) -> str:
        return read_text(b'"%s"' % self._said)

    def finish(self, reason: str, matched: str | int | None, text: str) -> bytes:
        return data(self.choice(self._all_ids(), self._all_text() + text, reason, matched))

    def choice(self, ids: Sequence[int], text: str, reason: str, matched: str | int | None) -> dict[str, Any]:
        finish = {"type": reason, **({"length": len(ids)} if reason == "length" else {"matched": matched})}
        return self._body(ids, text, finish)

    def absorb(self, meta: dict[str, Any]) -> None:
        self._engine_meta = meta

    def _body(self, ids: Sequence[int], text: str, finish: dict[str, Any] | None) -> dict[str, Any]:
        known = self._engine_meta
        if self._logprobs is not None:
            known = self._logprobs.into(known, len(ids))
        meta = {
            **known,
            "id": self._stream,
            "finish_reason": finish,
            "prompt_tokens": self._prompt,
            "weight_version": self._revision,
            "completion_tokens": len(ids),
        }
        body = {"text": text, "output_ids": ids, "meta_info": meta}
        return body if self._number is None else {**body, "index": self._number}
