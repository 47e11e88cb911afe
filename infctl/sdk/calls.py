"""The settings and request methods that both clients share."""

from __future__ import annotations

import json
import math
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar

from infctl.domain.errors import UsageError
from infctl.sdk.session import StreamRequest, StreamSession

S = TypeVar("S")


@dataclass(frozen=True, slots=True)
class Settings:
    """Client settings. `addresses` are gateway URLs, tried in turn. `tls` is passed to httpx as `verify`.

    `deadline`: seconds for a whole response. `retries`: how many consecutive connections may fail without a new token.
    `silence`: the read timeout in seconds, which must exceed the gateways' keep-alive interval (15 s).
    """

    addresses: tuple[str, ...]
    api_key: str = field(default="", repr=False)
    deadline: float = math.inf
    retries: int = 12
    silence: float = 25.0
    tls: Any = True

    @property
    def headers(self) -> dict[str, str]:
        """The headers sent with every request."""
        own = {"accept-encoding": "identity", "user-agent": "infctl-sdk"}
        return {**own, "authorization": f"Bearer {self.api_key}"} if self.api_key else own


def settings_of(addresses: str | Sequence[str], more: Mapping[str, Any]) -> Settings:
    """Validate the addresses and build the settings. Raises UsageError."""
    listed = [addresses] if isinstance(addresses, str) else list(addresses)
    if not listed or not all(one.startswith(("http://", "https://")) for one in listed):
        raise UsageError("a client needs at least one gateway URL, starting with http:// or https://")
    return Settings(tuple(one.rstrip("/") for one in listed), **more)


class StreamBase:
    """The request metadata that both stream classes expose."""

    def __init__(self, course: StreamSession) -> None:
        self._course = course

    @property
    def id(self) -> str:
        """The request id, once a gateway has responded."""
        return self._course.stream

    @property
    def recovery(self) -> str:
        """The recovery contract (`x-infctl-recovery`), once a gateway has responded."""
        return self._course.recovery


class Calls(ABC, Generic[S]):
    """Each method returns a stream immediately; the request is sent when iteration starts.

    Keyword arguments become fields of the request body, except: `deadline` (seconds); `resume=False` to end the request
    with its connection; `rewind=True` if the caller can discard earlier output (see `Chunk.rewound`);
    `idempotency_key`; and `headers` for other options such as `x-infctl-priority`.
    """

    settings: Settings

    @abstractmethod
    def _stream(self, course: StreamSession) -> S: ...

    def completion(self, **asked: Any) -> S:
        """Stream `POST /v1/completions`."""
        return self._ask("/v1/completions", **{"return_token_ids": True, **asked})

    def chat(self, **asked: Any) -> S:
        """Stream `POST /v1/chat/completions`."""
        return self._ask("/v1/chat/completions", **{"return_token_ids": True, **asked})

    def generate(self, **asked: Any) -> S:
        """Stream SGLang's native `POST /generate`."""
        return self._ask("/generate", **asked)

    def follow(self, stream: str, *, deadline: float | None = None) -> S:
        """Read a running or recently finished stream from its start, by request id."""
        return self._begin(StreamRequest("", None, stream=stream), deadline)

    def _ask(
        self,
        path: str,
        *,
        deadline: float | None = None,
        resume: bool = True,
        rewind: bool = False,
        idempotency_key: str = "",
        headers: Mapping[str, str] | None = None,
        **body: Any,
    ) -> S:
        all_headers = {**(headers or {}), **({"idempotency-key": idempotency_key} if idempotency_key else {})}
        encoded = json.dumps({**body, "stream": True}).encode()
        return self._begin(StreamRequest(path, encoded, all_headers, resume, rewind), deadline)

    def _begin(self, asked: StreamRequest, deadline: float | None) -> S:
        settings = self.settings
        until = time.monotonic() + (settings.deadline if deadline is None else deadline)
        return self._stream(StreamSession(settings.addresses, asked, until=until, retries=settings.retries))
