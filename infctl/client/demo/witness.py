"""The demo's witness: a client process that judges streams only by the bytes it receives.

It streams completions from one group and prints a JSON line per frame, then requests the same completions from the
other group as a reference and prints its verdict. Its first line of input has its settings. With `reference_first`
the reference runs first, and the streams wait for a second line. It learns nothing of the fault.
"""

import asyncio
import json
import sys
import time
from dataclasses import asdict, dataclass, replace
from typing import Any

import httpx

from infctl.client.drill.child_process import emit
from infctl.client.drill.load_client import LoadClient, LoadOptions, fetch_reference
from infctl.client.local.plan import GROUPS, MODEL
from infctl.client.token_check import Received, compare


@dataclass(frozen=True, slots=True)
class Settings:
    url: str
    prompts: list[str]  # one for each stream
    chat: bool
    tokens: int
    reference_first: bool
    timeout: float


async def run(settings: Settings) -> None:
    group, other = GROUPS
    options = LoadOptions((settings.url,), MODEL, settings.tokens, time.monotonic(), group=group, chat=settings.chat)
    limits = httpx.Limits(max_connections=None)
    async with httpx.AsyncClient(timeout=settings.timeout, limits=limits, trust_env=False) as http:

        async def fetch_references() -> list[list[int] | None]:
            emit(kind="reference", group=other)
            pinned = replace(options, headers={"x-infctl-group": other})
            requests = (fetch_reference(http, pinned, prompt, settings.timeout) for prompt in settings.prompts)
            return await asyncio.gather(*requests)

        if settings.reference_first:
            references = await fetch_references()
            emit(kind="referred")
            await asyncio.to_thread(sys.stdin.readline)
        streams = await asyncio.gather(*(_read_stream(http, options, *pair) for pair in enumerate(settings.prompts)))
        if not settings.reference_first:
            references = await fetch_references()
    verdicts = [_judge(*stream, reference) for stream, reference in zip(streams, references, strict=True)]
    emit(kind="verdict", streams=verdicts)


async def _read_stream(http: httpx.AsyncClient, options: LoadOptions, number: int, prompt: str) -> tuple[Received, str]:
    """Read a stream to its end. Return what arrived, and an error message or ""."""

    def on_tokens(count: int, text: str) -> None:
        emit(kind="frame", stream=number, id=client.stream, n=count, total=client.tokens, text=text, t=time.monotonic())

    client = LoadClient(options, number, prompt, on_tokens)
    result = await client.run(http, None)
    error = ""
    if result.ended != "done":
        error = f"the stream failed with {result.type}" if result.type else "the stream ended without [DONE]"
    elif client.finish_reason != "length":
        error = f"finish_reason is {client.finish_reason!r}, expected 'length'"
    emit(kind="ended", stream=number, error=error)
    return client.received, error


def _judge(received: Received, error: str, reference: list[int] | None) -> dict[str, Any]:
    verdict = compare(received, reference or [])
    if error:
        verdict = replace(verdict, faults=(*verdict.faults, error))
    if reference is None:
        verdict = replace(verdict, exact=False, faults=(*verdict.faults, "no reference run to compare with"))
    return asdict(verdict)


if __name__ == "__main__":
    asyncio.run(run(Settings(**json.loads(sys.stdin.readline()))))
