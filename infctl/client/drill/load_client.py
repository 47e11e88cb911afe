"""One client of a drill or the demo: requests a stream, and records its tokens and their timing.

It trusts only the bytes it receives and uses only the public API: gateway failover and, with `resume`, resumption.
"""

import asyncio
import contextlib
import json
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import httpx

from infctl.client.token_check import Received, compare
from infctl.domain.drill.verdict import RequestResult, Sender
from infctl.sdk.errors import Unreachable
from infctl.sdk.events import Reader

FIRST_BYTE_S = 30.0  # timeout for the first bytes of a new request, which may be queued
READ_TIMEOUT_S = 6.0  # read timeout in mid-stream, if the stream can resume on another gateway
NO_RESUME_TIMEOUT_S = 60.0  # read timeout otherwise
RECONNECT_S = 60.0  # how long to keep reconnecting
MIN_PAUSE_S = 0.4  # pauses of at least this length are recorded individually
MOVED = "moved"


@dataclass(frozen=True, slots=True)
class LoadOptions:
    """Settings shared by all clients. `began` is the drill's start in monotonic seconds.

    With `exact`, responses are compared with a reference run. `ca` is trusted in addition to the system's CAs.
    Conversations begin with `context_tokens` each, and fill `conversation_percent` of the pool's `cache_tokens`.
    """

    gateways: tuple[str, ...]
    model: str
    tokens: int
    began: float
    resume: bool = False
    group: str = ""
    prompt_words: int = 0
    exact: bool = True
    headers: dict[str, str] = field(default_factory=dict)
    ca: str = ""
    certificates: dict[str, str] = field(default_factory=dict)  # those of the gateways, by URL
    other_key: str = ""  # the API key of a second tenant, if the gateways know one
    conversation_percent: int = 0
    context_tokens: int = 0
    cache_tokens: int = 0
    chat: bool = False  # send each prompt as a user's message

    @property
    def path(self) -> str:
        return "/v1/chat/completions" if self.chat else "/v1/completions"

    def body(self, prompt: str | list[int]) -> dict[str, Any]:
        """Build a greedy request of fixed length."""
        if isinstance(prompt, str):
            prompt += " streams" * self.prompt_words
        return {
            "model": self.model,
            **({"messages": [{"role": "user", "content": prompt}]} if self.chat else {"prompt": prompt}),
            "max_tokens": self.tokens,
            "temperature": 0,
            "ignore_eos": True,
            "return_token_ids": True,
        }


async def fetch_reference(
    http: httpx.AsyncClient, options: LoadOptions, prompt: str | list[int], timeout: float
) -> list[int] | None:
    """Return the token ids of the request when it is not streamed, or None if three attempts fail."""
    for attempt in range(3):
        url = options.gateways[attempt % len(options.gateways)] + options.path
        with contextlib.suppress(httpx.HTTPError, ValueError, KeyError, IndexError, TypeError):
            response = await http.post(url, json=options.body(prompt), headers=options.headers, timeout=timeout)
            ids: list[int] = response.raise_for_status().json()["choices"][0]["token_ids"]
            return ids
        await asyncio.sleep(0.5)
    return None


class _Ended(Exception):
    """Signals the end of a response, with its outcome and error type."""

    def __init__(self, outcome: str, error_type: str = "") -> None:
        super().__init__(outcome)
        self.outcome = outcome
        self.error_type = error_type


class LoadClient:
    """One request. `on_tokens` receives the token count and the text of each frame that has either."""

    def __init__(
        self,
        options: LoadOptions,
        number: int,
        prompt: str | list[int],
        on_tokens: Callable[[int, str], None],
        sender: Sender = Sender.USUAL,
    ) -> None:
        self._sender = sender
        self._options = options
        self._number = number
        self._prompt = prompt
        self._on_tokens = on_tokens
        self._gateway_index = number % len(options.gateways)
        self._times: list[float] = []
        self._pauses: list[tuple[float, float]] = []
        self._longest_pause = 0.0
        self._last_event_id = ""
        self._recomputed = 0
        self._cached_share = 0.0
        self._reconnects = 0
        self._is_leaving = False
        self.stream = ""  # its id, once the headers have arrived
        self.received = Received()
        self.finish_reason = ""
        self.started_at = time.monotonic()

    @property
    def tokens(self) -> int:
        return len(self.received.ids)

    @property
    def ids(self) -> list[int]:
        return self.received.ids

    def leave(self) -> None:
        """Mark the next cancellation as a deliberate disconnect."""
        self._is_leaving = True

    async def run(self, http: httpx.AsyncClient, reference: Sequence[int] | None) -> RequestResult:
        """Run until the response ends or the task is cancelled."""
        outcome = "cut"
        error_type = ""
        try:
            await self._follow(http)
        except _Ended as end:
            outcome = end.outcome
            error_type = end.error_type
        except asyncio.CancelledError:
            outcome = "left" if self._is_leaving else "cut"
        return self._build_result(outcome, error_type, reference)

    async def _follow(self, http: httpx.AsyncClient) -> None:
        """Connect and reconnect. Raises _Ended when the response ends; returns on giving up."""
        while time.monotonic() < self._last_progress_at + RECONNECT_S:
            with contextlib.suppress(httpx.HTTPError, Unreachable, TimeoutError, OSError):
                await self._connect(http)
            if self.stream and not self._options.resume:
                return
            self._gateway_index = (self._gateway_index + 1) % len(self._options.gateways)
            await asyncio.sleep(0.1)

    @property
    def _last_progress_at(self) -> float:
        return self._times[-1] if self._times else self.started_at

    async def _connect(self, http: httpx.AsyncClient) -> None:
        """Read from one connection until it breaks, or raise _Ended when the response ends."""
        options = self._options
        address = self._options.gateways[self._gateway_index]
        headers = options.headers | {"x-infctl-stream-ids": "on"}
        if self._sender is Sender.INTERACTIVE:
            headers["x-infctl-priority"] = "interactive"
        elif self._sender is Sender.OTHER_KEY:
            headers["authorization"] = f"Bearer {options.other_key}"
        if self.stream:
            headers |= {"last-event-id": self._last_event_id} if self._last_event_id else {}
            call = http.stream("GET", f"{address}/v1/streams/{self.stream}", headers=headers)
        else:
            headers |= {"x-infctl-resume": "on" if options.resume else "off"}
            headers |= {"x-infctl-group": options.group} if options.group else {}
            body = options.body(self._prompt) | {"stream": True, "stream_options": {"include_usage": True}}
            call = http.stream("POST", address + options.path, json=body, headers=headers)
        loop = asyncio.get_running_loop()
        read_timeout = READ_TIMEOUT_S if options.resume else NO_RESUME_TIMEOUT_S
        async with asyncio.timeout(FIRST_BYTE_S if not self.stream else read_timeout) as limit, call as response:
            if response.status_code != 200:
                self._on_refusal(response.status_code, await response.aread())
                return
            if not self.stream:  # it may wait for a slot, and the first keep-alive comes long after the headers
                limit.reschedule(loop.time() + FIRST_BYTE_S)
            else:
                self._reconnects += 1
            self.stream = response.headers.get("x-infctl-request-id", self.stream)
            reader = Reader()
            async for data in response.aiter_raw():
                limit.reschedule(loop.time() + read_timeout)
                now = time.monotonic()
                for event in reader.feed(data):
                    if event.body is None:
                        self._record_pause(now)
                        raise _Ended("done")
                    self._on_frame(event.body, event.mark, now)

    def _on_refusal(self, status: int, body: bytes) -> None:
        """Raise _Ended unless a retry may succeed."""
        try:
            error = json.loads(body)["error"]
            error_type = str(error["type"])
            code = str(error.get("code") or "")
            retryable = bool(error.get("retryable"))
        except ValueError, KeyError, TypeError:
            error_type = f"status-{status}"
            code = ""
            retryable = False
        if self.stream and (retryable or status == 404):
            return  # the old owner's lease has not expired yet
        if not self.stream and retryable and error_type == "unavailable" and len(self._options.gateways) > 1:
            return
        raise _Ended("refused" if not self.tokens else "error", error_type if code != MOVED else "unavailable")

    def _on_frame(self, body: dict[str, Any], event_id: str, now: float) -> None:
        if "error" in body:
            if body["error"].get("code") == MOVED:
                raise Unreachable("moved")
            raise _Ended("error", str(body["error"].get("type")))
        choice = (body.get("choices") or [{}])[0]
        ids = choice.get("token_ids") or []
        self.finish_reason = choice.get("finish_reason") or self.finish_reason
        if usage := body.get("usage"):
            self._recomputed = int((usage.get("infctl") or {}).get("recomputed_tokens") or 0)
            cached_tokens = (usage.get("prompt_tokens_details") or {}).get("cached_tokens") or 0
            self._cached_share = round(cached_tokens / (usage.get("prompt_tokens") or 1), 3)
        if ids:
            self.received.frame(ids, event_id)
            self._last_event_id = event_id
            self._record_pause(now)
            self._times.append(now)
        text = choice.get("text") or (choice.get("delta") or {}).get("content") or ""
        if ids or text:
            self._on_tokens(len(ids), text)

    def _record_pause(self, now: float) -> None:
        if not self._times:
            return
        last = self._times[-1]
        began = self._options.began
        self._longest_pause = max(self._longest_pause, now - last)
        if now - last >= MIN_PAUSE_S:
            self._pauses.append((round(last - began, 3), round(now - began, 3)))

    def _build_result(self, outcome: str, error_type: str, reference: Sequence[int] | None) -> RequestResult:
        received = self.received
        began = self._options.began
        is_complete = outcome == "done"
        # after a disconnect or an error, compare only the received prefix
        verdict = compare(received, reference[: None if is_complete else len(received.ids)]) if reference else None
        return RequestResult(
            number=self._number,
            at=round(self.started_at - began, 3),
            end=round(time.monotonic() - began, 3),
            ended=outcome,
            type=error_type,
            stream=self.stream,
            gateway=self._options.gateways[self._gateway_index],
            tokens=len(received.ids),
            lost=verdict.lost if verdict else received.lost,
            repeated=verdict.repeated if verdict else received.repeated,
            wrong=tuple(received.faults[:10]),
            compared=verdict is not None and bool(received.ids),
            differs=verdict.differs_at if verdict else -1,
            first=round(self._times[0] - began, 3) if self._times else None,
            pause=round(self._longest_pause, 3),
            pauses=tuple(self._pauses[:50]),
            recomputed=self._recomputed,
            came_back=self._reconnects,
            sender=self._sender,
            cached=self._cached_share,
        )
