"""The parity drill's client. It asks a gateway and an engine in the same way, through their public routes.

Invariants: every request is greedy and has its own cache salt, because a cached prefix rounds differently. No error
message contains the server's key.
"""

import contextlib
import secrets
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import httpx

from infctl.domain.drill.parity import Answer, ToolCall
from infctl.sdk.errors import Unreachable
from infctl.sdk.events import Reader

TOP_LOGPROBS = 20
MAX_ERROR_CHARACTERS = 300
CHAT_FIELDS = {
    "temperature": 0,
    "repetition_penalty": 1.0,  # a model's default would shift the margins that `next_logprobs` measures
    "return_input_ids_in_sglext": True,
    "return_output_ids_in_sglext": True,
}


@dataclass(slots=True)
class Progress:
    """An answer as it arrives: the monotonic time of each chunk, and from a gateway its stream's id."""

    arrivals: list[float] = field(default_factory=list)
    stream: str = ""


class RequestFailed(Exception):
    """A request got no complete answer. `status` is the HTTP status of a refusal, else 0."""

    def __init__(self, message: str, status: int = 0) -> None:
        super().__init__(message)
        self.status = status


@dataclass(frozen=True, slots=True, kw_only=True)
class ChatServer:
    """A gateway or an engine. `fields` go into every request."""

    name: str
    url: str
    http: httpx.AsyncClient
    headers: Mapping[str, str] = field(repr=False)
    fields: Mapping[str, Any] = field(default_factory=dict)

    async def chat(self, body: Mapping[str, Any], progress: Progress, *, stream: bool) -> Answer:
        """Return the answer, and update `progress` meanwhile. Raises RequestFailed."""
        async with self._post("/v1/chat/completions", {**body, **CHAT_FIELDS, "stream": stream}) as response:
            progress.stream = response.headers.get("x-infctl-request-id", "")
            if stream:
                return await self._read_stream(response, progress)
            await response.aread()
            return _assemble([response.json()])

    async def next_logprobs(self, ids: Sequence[int]) -> dict[int, float]:
        """Return the log probabilities of the likeliest tokens after `ids`. Raises RequestFailed."""
        body = {
            "input_ids": ids,
            "sampling_params": {"temperature": 0, "max_new_tokens": 1},
            "return_logprob": True,
            "top_logprobs_num": TOP_LOGPROBS,
        }
        async with self._post("/generate", body) as response:
            await response.aread()
            entries = response.json()["meta_info"]["output_top_logprobs"][0]
            return {token: logprob for logprob, token, *_ in entries if logprob is not None}

    async def _read_stream(self, response: httpx.Response, progress: Progress) -> Answer:
        reader = Reader()
        chunks: list[dict[str, Any]] = []
        tokens = 0
        migrated_at = None
        async for data in response.aiter_bytes():
            for event in reader.feed(data):
                if event.body is None:
                    return _assemble(chunks, migrated_at)
                if "error" in event.body:
                    raise self._failure(f"ended the stream with {event.body['error']}")
                chunks.append(event.body)
                progress.arrivals.append(time.monotonic())
                if event.migrated:
                    migrated_at = tokens
                if event.mark:
                    tokens = int(event.mark.partition("-")[0])
        raise self._failure("cut the stream")

    @contextlib.asynccontextmanager
    async def _post(self, path: str, body: Mapping[str, Any]) -> AsyncIterator[httpx.Response]:
        salted = {**self.fields, **body, "cache_salt": secrets.token_hex(16)}
        try:
            async with self.http.stream("POST", self.url + path, json=salted, headers=self.headers) as response:
                if response.status_code != 200:
                    await response.aread()
                    raise self._failure(f"answered {response.status_code}: {response.text}", response.status_code)
                yield response
        except httpx.HTTPError as error:
            raise self._failure(f"did not answer at {self.url}: {error!r}") from None
        except (Unreachable, ValueError, LookupError, TypeError, AttributeError) as error:
            raise self._failure(f"sent an unreadable answer: {error!r}") from None

    def _failure(self, problem: str, status: int = 0) -> RequestFailed:
        if key := self.headers.get("authorization", "").removeprefix("Bearer "):
            problem = problem.replace(key, "[key]")
        return RequestFailed(f"{self.name} {problem[:MAX_ERROR_CHARACTERS]}", status)


def _assemble(chunks: Sequence[Mapping[str, Any]], migrated_at: int | None = None) -> Answer:
    """Join the chunks of a stream. A whole response is a single chunk."""
    choices = [choice for chunk in chunks for choice in chunk["choices"]]
    deltas = [choice.get("message") or choice["delta"] for choice in choices]
    extensions = {name: value for chunk in chunks for name, value in (chunk.get("sglext") or {}).items()}
    calls: dict[int, ToolCall] = {}
    for delta in deltas:
        for position, piece in enumerate(delta.get("tool_calls") or ()):
            index = piece.get("index", position)
            call = calls.get(index, ToolCall("", ""))
            calls[index] = ToolCall(
                name=call.name + (piece["function"].get("name") or ""),
                arguments=call.arguments + (piece["function"].get("arguments") or ""),
            )
    return Answer(
        prompt_ids=list(extensions["input_ids"]),
        output_ids=list(extensions["output_ids"][0]),
        finish_reason="".join(choice.get("finish_reason") or "" for choice in choices),
        content="".join(delta.get("content") or "" for delta in deltas),
        reasoning="".join(delta.get("reasoning_content") or "" for delta in deltas),
        calls=tuple(calls.values()),
        migrated_at=migrated_at,
    )
