"""The settings and request methods that both clients share."""

import json
import math
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from infctl.domain.errors import UsageError
from infctl.sdk.session import StreamRequest, StreamSession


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
        common = {"accept-encoding": "identity", "user-agent": "infctl-sdk"}
        return {**common, "authorization": f"Bearer {self.api_key}"} if self.api_key else common


def settings_of(addresses: str | Sequence[str], options: Mapping[str, Any]) -> Settings:
    """Validate the addresses and build the settings. Raises UsageError."""
    urls = [addresses] if isinstance(addresses, str) else list(addresses)
    if not urls or not all(url.startswith(("http://", "https://")) for url in urls):
        raise UsageError("a client needs at least one gateway URL, starting with http:// or https://")
    return Settings(tuple(url.rstrip("/") for url in urls), **options)


class StreamBase:
    """The request metadata that both stream classes expose."""

    def __init__(self, session: StreamSession) -> None:
        self._session = session

    @property
    def id(self) -> str:
        """The request id, once a gateway has responded."""
        return self._session.stream

    @property
    def recovery(self) -> str:
        """The recovery contract (`x-infctl-recovery`), once a gateway has responded."""
        return self._session.recovery


class Calls[S](ABC):
    """Each method returns a stream immediately; the request is sent when iteration starts.

    Keyword arguments become fields of the request body, except: `deadline` (seconds); `resume=False` to end the request
    with its connection; `rewind=True` if the caller can discard earlier output (see `Chunk.rewound`);
    `idempotency_key`; and `headers` for other options such as `x-infctl-priority`.
    """

    settings: Settings

    @abstractmethod
    def _stream(self, session: StreamSession) -> S: ...

    def completion(self, **arguments: Any) -> S:
        """Stream `POST /v1/completions`."""
        return self._post("/v1/completions", **{"return_token_ids": True, **arguments})

    def chat(self, **arguments: Any) -> S:
        """Stream `POST /v1/chat/completions`."""
        return self._post("/v1/chat/completions", **{"return_token_ids": True, **arguments})

    def generate(self, **arguments: Any) -> S:
        """Stream SGLang's native `POST /generate`."""
        return self._post("/generate", **arguments)

    def follow(self, stream: str, *, deadline: float | None = None) -> S:
        """Read a running or recently finished stream from its start, by request id."""
        return self._open_stream(StreamRequest("", None, stream=stream), deadline)

    def _post(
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
        return self._open_stream(StreamRequest(path, encoded, all_headers, resume, rewind), deadline)

    def _open_stream(self, request: StreamRequest, deadline: float | None) -> S:
        settings = self.settings
        until = time.monotonic() + (settings.deadline if deadline is None else deadline)
        return self._stream(StreamSession(settings.addresses, request, until=until, retries=settings.retries))
