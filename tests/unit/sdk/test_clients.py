"""Both SDK clients against a scripted gateway that disconnects, rejects requests and stalls."""

import asyncio
import subprocess
import sys
import time
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from infctl.domain.errors import UsageError
from infctl.domain.request.events import ErrorType
from infctl.sdk import (
    AsyncClient,
    Chunk,
    Client,
    DeadlinePassed,
    GatewayError,
    InvalidRequest,
    NoSuchStream,
    NotRecoverable,
    Overloaded,
    Unreachable,
)
from infctl.sdk.errors import BY_TYPE
from tests.support.fakes.scripted_gateway import STREAM, Answer, StreamScript, refusal, scripted

SCRIPT = StreamScript("completion", [list(range(40))])
FULL_TEXT = SCRIPT.text()
HALF = len(b"".join(SCRIPT.frames())) // 2
Run = Callable[..., Coroutine[Any, Any, list[Chunk]]]


def begin(client: Any, arguments: dict[str, Any]) -> Any:
    return client.follow(**arguments) if "stream" in arguments else client.completion(**arguments)


async def blocking(
    addresses: str | list[str], leave: int = 0, settings: dict[str, Any] | None = None, **arguments: Any
):
    def run() -> list[Chunk]:
        chunks: list[Chunk] = []
        with Client(addresses, **(settings or {})) as client, begin(client, arguments) as stream:
            for chunk in stream:
                chunks.append(chunk)
                if len(chunks) == leave:
                    break
        return chunks

    return await asyncio.to_thread(run)


async def concurrent(
    addresses: str | list[str], leave: int = 0, settings: dict[str, Any] | None = None, **arguments: Any
):
    chunks: list[Chunk] = []
    async with AsyncClient(addresses, **(settings or {})) as client, begin(client, arguments) as stream:
        async for chunk in stream:
            chunks.append(chunk)
            if len(chunks) == leave:
                break
    return chunks


pytestmark = pytest.mark.parametrize("run", [blocking, concurrent])


def text(chunks: list[Chunk]) -> str:
    return "".join(chunk.text for chunk in chunks)


async def test_cut_stream_resumes_after_last_event(run: Run) -> None:
    async with scripted(SCRIPT, Answer(cut=HALF), Answer(cut=100), Answer(cut=HALF // 2)) as gateway:
        chunks = await run(gateway.url, prompt="x")
    assert text(chunks) == FULL_TEXT
    assert [line for line, _, _ in gateway.requests] == ["POST /v1/completions", *[f"GET /v1/streams/{STREAM}"] * 3]
    assert gateway.requests[0][1]["x-infctl-resume"] == "on"
    marks = [headers.get("last-event-id") for _, headers, _ in gateway.requests]
    assert marks[0] is None and marks[1] == marks[2] != marks[3], "the second connection brought nothing new"


async def test_no_resend_after_output_without_resume(run: Run) -> None:
    async with scripted(SCRIPT, Answer(cut=HALF)) as gateway:
        with pytest.raises(Unreachable):
            await run(gateway.url, prompt="x", resume=False)
    assert [line for line, _, _ in gateway.requests if line.startswith("POST")] == ["POST /v1/completions"]
    assert gateway.requests[0][1]["x-infctl-resume"] == "off"


async def test_retry_keeps_the_idempotency_key(run: Run) -> None:
    async with scripted(SCRIPT, Answer(cut=0)) as gateway:
        assert text(await run(gateway.url, prompt="x", idempotency_key="one")) == FULL_TEXT
    assert [(line, headers["idempotency-key"]) for line, headers, _ in gateway.requests] == [
        ("POST /v1/completions", "one")
    ] * 2


async def test_retry_after_is_honoured(run: Run) -> None:
    async with scripted(SCRIPT, refusal("overloaded", 503, retryable=True, retry_after="1")) as gateway:
        started_at = time.monotonic()
        assert text(await run(gateway.url, prompt="x")) == FULL_TEXT
        assert time.monotonic() - started_at >= 1


async def test_no_backoff_beyond_the_deadline(run: Run) -> None:
    async with scripted(SCRIPT, refusal("overloaded", 503, retryable=True, retry_after="60")) as gateway:
        started_at = time.monotonic()
        with pytest.raises(Overloaded) as error:
            await run(gateway.url, prompt="x", deadline=50)
        assert time.monotonic() - started_at < 20 and error.value.retry_after == 60
        assert 0 < float(gateway.requests[0][1]["x-infctl-deadline"]) <= 50


async def test_invalid_request_is_not_retried(run: Run) -> None:
    async with scripted(SCRIPT, refusal("invalid_request", 400, code="malformed_json")) as gateway:
        with pytest.raises(InvalidRequest) as error:
            await run(gateway.url, prompt="x")
    assert (error.value.code, error.value.status, error.value.retryable) == ("malformed_json", 400, False)
    assert len(gateway.requests) == 1


async def test_unknown_stream_restarts_only_before_output(run: Run) -> None:
    gone = refusal("invalid_request", 404, code="not_found")
    async with scripted(SCRIPT, Answer(cut=HALF), gone) as gateway:
        with pytest.raises(NoSuchStream):
            await run(gateway.url, prompt="x")
    async with scripted(SCRIPT, Answer(cut=20), gone) as gateway:
        assert text(await run(gateway.url, prompt="x")) == FULL_TEXT, "nothing was shown yet: it may begin anew"


@pytest.mark.parametrize(
    "ending",
    [
        refusal("conflict", 409, code="position_unknown"),
        refusal("invalid_request", 404, code="not_found"),
        refusal("not_recoverable", 502, retryable=True),
    ],
    ids=["other tokens", "gone", "lost"],
)
async def test_restart_after_output_needs_rewind(run: Run, ending: Answer) -> None:
    async with scripted(SCRIPT, Answer(cut=HALF), ending) as gateway:
        chunks = await run(gateway.url, prompt="x", rewind=True)
    begin = next(i for i, chunk in enumerate(chunks) if chunk.rewound)
    assert begin > 0 and text(chunks[begin:]) == FULL_TEXT
    assert sum(chunk.rewound for chunk in chunks) == 1 and "last-event-id" not in gateway.requests[-1][1]
    async with scripted(SCRIPT, Answer(cut=HALF), ending) as gateway:
        with pytest.raises(GatewayError) as error:
            await run(gateway.url, prompt="x")
    assert error.value.status == ending.status


async def test_moved_stream_resumes_on_next_gateway(run: Run) -> None:
    frame = b'data: {"error": {"type": "unavailable", "code": "moved", "retryable": true, "message": "it stops"}}\n\n'
    leaving = StreamScript("completion", SCRIPT.answers)
    leaving.frames = lambda *_, **__: [*SCRIPT.frames()[:7], frame]  # type: ignore[method-assign]
    async with scripted(leaving) as first, scripted(SCRIPT) as other:
        assert text(await run([first.url, other.url], prompt="x")) == FULL_TEXT
    assert other.requests[0][0] == f"GET /v1/streams/{STREAM}" and other.requests[0][1]["last-event-id"]


async def test_a_dead_gateway_is_left_for_another(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("infctl.sdk.session.FIRST_WAIT_S", 30.0)
    monkeypatch.setattr("infctl.sdk.session.LONGEST_WAIT_S", 30.0)
    async with scripted(SCRIPT, Answer(cut=HALF)) as dying, scripted(SCRIPT) as other:
        async with scripted(SCRIPT) as closed:
            pass
        started_at = time.monotonic()
        assert text(await run([closed.url, dying.url, other.url], prompt="x")) == FULL_TEXT
        assert time.monotonic() - started_at < 10, "there is no wait between one gateway and the next"


async def test_a_silent_gateway_is_left_for_another(run: Run) -> None:
    async with scripted(SCRIPT, Answer(cut=HALF, silent=True)) as silent, scripted(SCRIPT) as other:
        assert text(await run([silent.url, other.url], settings={"silence": 1.0}, prompt="x")) == FULL_TEXT
        assert len(other.requests) == 1


async def test_retry_limit_and_deadline(run: Run) -> None:
    async with scripted(SCRIPT, *[Answer(cut=HALF)] * 2, *[Answer(cut=10)] * 9) as gateway:
        with pytest.raises(Unreachable):
            await run(gateway.url, prompt="x", settings={"retries": 2})
        assert len(gateway.requests) - 1 <= 5, "and one to end the request"
    async with scripted(SCRIPT, Answer(cut=HALF, silent=True)) as gateway:
        with pytest.raises(DeadlinePassed):
            await run(gateway.url, prompt="x", deadline=0.5)


async def test_early_exit_cancels_the_request(run: Run) -> None:
    async with scripted(SCRIPT) as gateway:
        assert len(await run(gateway.url, prompt="x", leave=3)) == 3
    assert gateway.requests[-1][0] == f"DELETE /v1/streams/{STREAM}"


async def test_follower_does_not_cancel(run: Run) -> None:
    async with scripted(SCRIPT) as gateway:
        assert len(await run(gateway.url, stream=STREAM, leave=3)) == 3
    assert [line for line, _, _ in gateway.requests] == [f"GET /v1/streams/{STREAM}"]


async def test_an_error_in_the_stream_is_typed_and_ends_it(run: Run) -> None:
    failed = StreamScript("completion", [list(range(9))])
    frame = b'data: {"error": {"type": "not_recoverable", "message": "the worker was lost", "retryable": true}}\n\n'
    failed.frames = lambda after="", groups=(1,), created=1: [*StreamScript.frames(failed)[:4], frame]  # type: ignore[method-assign]
    async with scripted(failed) as gateway:
        with pytest.raises(NotRecoverable, match="the worker was lost"):
            await run(gateway.url, prompt="x")
    assert len(gateway.requests) == 1, "a new answer would not go on from what was shown"


async def test_the_key_goes_to_gateways_and_nowhere_else(run: Run) -> None:
    async with scripted(SCRIPT, Answer(cut=HALF)) as gateway:
        await run(gateway.url, prompt="x", settings={"api_key": "between us"})
    assert {headers["authorization"] for _, headers, _ in gateway.requests} == {"Bearer between us"}
    with Client(gateway.url, api_key="between us") as client:
        assert "between" not in repr(client.settings) + repr(client.http)


async def test_every_type_of_error_has_its_class(run: Run) -> None:
    assert set(BY_TYPE) == set(ErrorType) and len(set(BY_TYPE.values())) == len(BY_TYPE)
    assert all(issubclass(kind, GatewayError) for kind in BY_TYPE.values())
    with pytest.raises(UsageError):
        await run([], prompt="x")


def test_sdk_imports_nothing_heavy(run: Run) -> None:
    heavy = "aiohttp grpc pydantic msgspec typer textual tokenizers structlog psutil yaml"
    code = f"import sys, infctl.sdk; print([m for m in {heavy.split()!r} if m in sys.modules])"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, check=True).stdout == b"[]\n"
