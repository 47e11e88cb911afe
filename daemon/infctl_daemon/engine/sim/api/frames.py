"""Encode SGLang's stream frames, complete responses and errors.

Key order and spacing match recordings of the real engine (tests/conformance/recorded). Encoded text, ids and constant
fields are cached, so the cost of a cumulative frame does not grow with its length.
"""

import json
import time
from typing import Any

import msgspec

from infctl_daemon.engine.sim.api.logprobs import LogprobLists

DONE = b"data: [DONE]\n\n"
_OPEN = b'data: {"text":"'
_IDS = b'","output_ids":['
_ESCAPED: dict[str, bytes] = {}
_ESCAPED_LIMIT = 8192

Base = tuple[int, int, int, dict[str, int | str] | None]
"""Prompt tokens, cached ones of them, retractions, and the cached tokens by tier."""


def encode(value: object) -> bytes:
    """JSON without spaces and with plain UTF-8, as orjson writes it."""
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()


def as_chunk(data: bytes) -> bytes:
    """A chunk of a chunked HTTP body."""
    return b"%x\r\n%b\r\n" % (len(data), data)


def _escape(text: str) -> bytes:
    raw = json.dumps(text, ensure_ascii=False)[1:-1].encode()
    if len(_ESCAPED) < _ESCAPED_LIMIT and len(text) < 32:
        _ESCAPED[text] = raw
    return raw


class Answer:
    """A request's output so far. `receipt` ends its meta_info; `tail` follows (a batch index, the prompt's ids)."""

    __slots__ = (
        "_base",
        "_constant_parts",
        "_head",
        "_ids",
        "_sent_first",
        "_spans",
        "_started",
        "_text",
        "_version",
        "completion",
        "finish",
        "logs",
        "receipt",
        "rid",
        "tail",
    )  # fmt: skip

    def __init__(
        self, rid: str, weight_version: str, logs: LogprobLists | None = None, tail: bytes = b"", receipt: bytes = b""
    ) -> None:
        self.receipt = receipt
        self.rid = rid
        self.logs = logs
        self.tail = tail
        self.finish: dict[str, Any] | None = None
        self.completion = 0
        self._base: Base = (0, 0, 0, None)
        self._head = b'],"meta_info":{"id":' + encode(rid) + b',"finish_reason":'
        self._version = encode(weight_version)
        self._spans = [(self._version, 0)]
        self._text = bytearray()
        self._ids = bytearray()
        self._sent_first = False
        self._started = time.perf_counter()
        self._constant_parts: tuple[bytes, bytes, int] | None = None

    def take(self, new_ids: list[int], new_text: str, finish: dict[str, Any] | None, base: Base) -> None:
        if len(new_ids) == 1:
            self._ids += b",%d" % new_ids[0] if self._ids else b"%d" % new_ids[0]
            self.completion += 1
        elif new_ids:
            self._ids += (b"," if self._ids else b"") + ",".join(map(str, new_ids)).encode()
            self.completion += len(new_ids)
        if new_text:
            self._text += _ESCAPED.get(new_text) or _escape(new_text)
        if base != self._base:
            self._base = base
            self._constant_parts = None
        self.finish = finish

    def ids(self) -> list[int]:
        """All that it has said."""
        ids: list[int] = msgspec.json.decode(b"[" + self._ids + b"]")
        return ids

    def text(self) -> str:
        return msgspec.json.decode(b'"' + self._text + b'"', type=str)

    def new_ids(self) -> list[int]:
        """Return the ids since the last call, and forget them and their text."""
        ids = self.ids()
        self._ids.clear()
        self._text.clear()
        return ids

    def label(self, weight_version: str) -> None:
        """From the next token on the weights have this name."""
        self._version = encode(weight_version)
        self._constant_parts = None
        if self._spans[-1][1] == self.completion:
            self._spans.pop()
        self._spans.append((self._version, self.completion))

    def _weight_versions(self) -> bytes:
        ends = [start for _, start in self._spans[1:]] + [self.completion]
        spans = [
            b'{"version":%b,"start":%d,"end":%d}' % (version, start, end)
            for (version, start), end in zip(self._spans, ends, strict=True)
        ]
        return b'"weight_versions":[' + b",".join(spans) + b"],"

    def _encode_constant_parts(self) -> tuple[bytes, bytes, int]:
        """What stands before and behind completion_tokens in a frame that is neither the first nor the last."""
        prompt, cached, retractions, by_tier = self._base
        detail = msgspec.json.encode(by_tier)
        before = b"".join(
            (
                self._head, b'null,"prompt_tokens":%d,"weight_version":' % prompt, self._version,
                b',"num_retractions":%d,"reasoning_tokens":0,"completion_tokens":' % retractions,
            )
        )  # fmt: skip
        after = b',"cached_tokens":%d,"cached_tokens_details":%b,"dp_rank":null%b}' % (cached, detail, self.receipt)
        after += self.tail + b"}\n\n"
        return before, after + b"\r\n", len(_OPEN) + len(_IDS) + len(before) + len(after)

    def chunk(self) -> bytes:
        """The next stream frame as a chunk of an HTTP body. One copy of text and ids: they are most of a frame."""
        if self.finish is None and self._sent_first and self.logs is None:
            if self._constant_parts is None:
                self._constant_parts = self._encode_constant_parts()
            before, after, size = self._constant_parts
            text = self._text
            ids = self._ids
            count = b"%d" % self.completion
            size += len(text) + len(ids) + len(count)
            return b"".join((b"%x\r\n" % size, _OPEN, text, _IDS, ids, before, count, after))
        stamp = not self._sent_first
        self._sent_first = True
        return as_chunk(b"data: " + self.body(stamp=stamp) + b"\n\n")

    def body(self, *, stamp: bool) -> bytes:
        """The JSON of a frame, or of the whole answer. `stamp` adds the time it was sent."""
        prompt, cached, retractions, by_tier = self._base
        logs = b"" if self.logs is None else self.logs.body()
        count = b"%d" % self.completion
        finish = b"null" if self.finish is None else encode(self.finish)
        is_last = self.finish is not None
        spans = self._weight_versions() if is_last else b""
        latency = b',"e2e_latency":' + repr(time.perf_counter() - self._started).encode() if is_last else b""
        sent = b',"response_sent_to_client_ts":' + repr(time.time()).encode() if stamp else b""
        parts: list[bytes | bytearray] = [b'{"text":"', self._text, _IDS, self._ids, self._head, finish]
        if is_last and prompt == 0:
            parts += [
                b',"weight_version":', self._version, latency, b",", spans, logs, b'"completion_tokens":', count,
            ]  # fmt: skip
        else:
            detail = msgspec.json.encode(by_tier)
            parts += [
                b',"prompt_tokens":%d,"weight_version":' % prompt, self._version,
                b',"num_retractions":%d,' % retractions, logs, b'"reasoning_tokens":0,"completion_tokens":', count,
                b',"cached_tokens":%d,' % cached, spans, b'"cached_tokens_details":', detail, b',"dp_rank":null',
                self.receipt, latency,
            ]  # fmt: skip
        parts += [sent, b"}", self.tail, b"}"]
        return b"".join(parts)


def refusal(message: str) -> bytes:
    """HTTP body of a request that is well-formed and refused."""
    return encode({"error": {"message": message}})


def refusal_frame(message: str) -> bytes:
    """The same for a stream, after HTTP 200."""
    error = {"message": message, "type": "invalid_request_error", "code": 400, "retryable": False}
    return b"data: " + encode({"error": error}) + b"\n\n"


def malformed(problem: str, path: str) -> bytes:
    """HTTP body of a request that does not fit the schema."""
    lines = ["{" + line + "}" for line in problem.split("\n")]
    count = f"{len(lines)} validation error{'s' if len(lines) > 1 else ''}"
    message = f"{count}:\n" + "".join(f"  {line}\n" for line in lines) + f"\n    {path} [{', '.join(lines)}]"
    return encode({"object": "error", "message": message, "type": "Bad Request", "param": None, "code": 400})


def openai_error(message: str, status: int) -> bytes:
    return encode({"object": "error", "message": message, "type": str(status), "param": None, "code": status})


def bad_request(message: str) -> bytes:
    return encode({"object": "error", "message": message, "type": "BadRequestError", "param": None, "code": 400})
