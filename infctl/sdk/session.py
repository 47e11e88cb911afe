"""Reconnect logic for one stream: which gateway to call, with what, after which backoff, and when to give up.

There is no I/O here, and time and randomness are arguments, so both clients share every decision. A connection that
delivers a new token resets the retry budget. A request is resent only if the caller has seen no output or allows a
rewind.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from urllib.parse import quote

from infctl.domain.backoff import backoff_delay
from infctl.sdk.errors import DeadlinePassed, GatewayError, NoSuchStream, NotRecoverable, Unreachable, error_from_body
from infctl.sdk.events import Reader
from infctl.sdk.progress import Chunk, Progress

HEAD_S = 60.0  # timeout for a new request's headers; it may be queued
RESUME_S = 10.0  # timeout for a resume's headers
FIRST_WAIT_S = 0.1
LONGEST_WAIT_S = 5.0
MOVED = "moved"  # the gateway is shutting down; resume at another
POSITION_UNKNOWN = "position_unknown"  # the stream does not match what was delivered


@dataclass(frozen=True, slots=True)
class Call:
    """One HTTP request; `patience` is the timeout for its response headers."""

    method: str
    url: str
    headers: Mapping[str, str]
    body: bytes | None
    patience: float


@dataclass(frozen=True, slots=True)
class StreamRequest:
    """The initial request. With an empty `path`, read the existing `stream` from its start.

    `rewind`: the caller can discard earlier output, so a stream that cannot resume may restart.
    """

    path: str
    body: bytes | None
    headers: Mapping[str, str] = field(default_factory=dict)
    resume: bool = True
    rewind: bool = False
    stream: str = ""


def stream_url(address: str, stream: str) -> str:
    return f"{address}/v1/streams/{quote(stream, safe='')}"


def _calls_tools(chunk: Chunk) -> bool:
    choices = chunk.body.get("choices")
    delta = choices[0].get("delta") if choices else None
    return isinstance(delta, dict) and bool(delta.get("tool_calls"))


class StreamSession:
    """`done`: the stream is complete. `stream` and `recovery` are set once a gateway has responded."""

    def __init__(self, addresses: Sequence[str], request: StreamRequest, *, until: float, retries: int) -> None:
        self.done = False
        self.stream = request.stream
        self.recovery = ""
        self.progress = Progress()
        self._rewound = False
        self._called_tools = ""  # the last request that delivered a tool call
        self._addresses = addresses
        self._request = request
        self._deadline = until
        self._retries = retries
        self._failures = 0
        self._gateway_index = 0
        self._answered = False
        self._ended = not request.stream
        self._tokens_at_connect = 0
        self._reader = Reader()

    @property
    def address(self) -> str:
        """The current gateway."""
        return self._addresses[self._gateway_index % len(self._addresses)]

    @property
    def running(self) -> bool:
        """Whether a request that this session started may still be running; False when only following one."""
        return bool(self._request.path) and not (self._ended or self.done)

    def left(self, now: float) -> float:
        """Return the seconds until the deadline. Raises DeadlinePassed."""
        if now >= self._deadline:
            raise DeadlinePassed("the deadline of this call has passed", code="deadline")
        return self._deadline - now

    def call(self, now: float) -> Call:
        """Build the next HTTP request. Raises DeadlinePassed."""
        seconds_left = self.left(now)
        self._answered = False
        self._tokens_at_connect = self.progress.tokens
        self._reader = Reader()
        headers = dict(self._request.headers)
        if not self._ended:
            if self.progress.mark:
                headers["last-event-id"] = self.progress.mark
            return Call("GET", stream_url(self.address, self.stream), headers, None, min(RESUME_S, seconds_left))
        if seconds_left < math.inf:
            headers["x-infctl-deadline"] = f"{seconds_left:.3f}"
        headers["x-infctl-stream-ids"] = "on"
        if self._called_tools:  # the gateway refuses if one of its calls was claimed
            headers["x-infctl-replaces"] = self._called_tools
        headers["content-type"] = "application/json"
        headers["x-infctl-resume"] = "on" if self._request.resume else "off"
        return Call("POST", self.address + self._request.path, headers, self._request.body, min(HEAD_S, seconds_left))

    def answered(self, headers: Mapping[str, str]) -> None:
        """Record the headers of a successful response."""
        self._answered = True
        self.stream = headers.get("x-infctl-request-id", self.stream)
        self._ended = not self.stream
        self.recovery = headers.get("x-infctl-recovery", self.recovery)

    def feed(self, data: bytes) -> Iterator[Chunk]:
        """Yield the new chunks in `data`. Raises GatewayError for an error event or a corrupt stream."""
        for event in self._reader.feed(data):
            if event.body is None:
                self.done = True
                return
            if "error" in event.body:
                error = error_from_body(event.body["error"])
                self._ended = error.code != MOVED
                raise error
            chunk = self.progress.take(event)
            if chunk is not None:
                if _calls_tools(chunk):
                    self._called_tools = self.stream
                if self._rewound:
                    self._rewound = False
                    chunk = replace(chunk, rewound=True)
                yield replace(chunk, migrated=True) if event.migrated else chunk

    def again(self, error: GatewayError, now: float, jitter: float) -> float:
        """Return the backoff in seconds; `jitter` is from 0 to 1. Raises `error` if a retry cannot help, or
        DeadlinePassed."""
        is_gone = isinstance(error, NoSuchStream)
        if is_gone or isinstance(error, NotRecoverable) or not self._request.resume:
            self._ended = True
        is_position_unknown = error.code == POSITION_UNKNOWN
        if not (error.retryable or is_gone or is_position_unknown) or (self._ended and not self._request.path):
            raise error
        if self.progress.begun and (self._ended or is_position_unknown):
            self._rewind(error)
        self.left(now)
        if self.progress.tokens > self._tokens_at_connect:
            self._failures = 0
        if self._failures >= self._retries:
            raise error
        # after a broken connection the stream is probably still there; otherwise try the next gateway
        if not self._answered or error.code == MOVED or (isinstance(error, Unreachable) and error.silent):
            self._gateway_index += 1
        rounds = self._failures // len(self._addresses)
        self._failures += 1
        wait = 0.0
        if self._failures > 1:
            wait = backoff_delay(rounds, FIRST_WAIT_S, LONGEST_WAIT_S) * (0.5 + jitter / 2)
        if error.code != MOVED:  # a moved stream can resume immediately
            wait = max(wait, error.retry_after)
        if now + wait >= self._deadline:
            raise error
        return wait

    def _rewind(self, error: GatewayError) -> None:
        """Restart the output and flag the next chunk. Raises `error` unless the caller allows a rewind."""
        if not self._request.rewind:
            raise error
        self.progress = Progress()
        self._rewound = True
