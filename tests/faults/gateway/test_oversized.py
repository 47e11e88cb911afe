"""What cannot fit, and media that name a worker's files, are refused before any worker sees them."""

import base64
import gzip
import json
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from tests.support.clients.stream_client import until
from tests.support.fakes.scripted_engines import WORD, Engine, Stage, staged
from tests.support.inputs.oversized import CHAT, COMPLETION, GENERATE, OVERSIZED, user

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module")]

HOSTS = 'mediaUrlHosts: [cdn.example.com, "*.media.example.com", "localhost:8443"]\n'
JPEG = base64.b64encode(b"\xff\xd8\xff\xe0 an image").decode()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Stage]:
    async with staged(tmp_path_factory.mktemp("stage"), HOSTS) as stage:
        yield stage


def untouched(engine: Engine) -> bool:
    return not engine.generated and not engine.rendered


@pytest.mark.parametrize(("context", "names"), [(4096, ["message of 8 MB", "prompt of 4 MB"]), (131_072, OVERSIZED)])
async def test_oversized_input_reaches_no_worker(stage: Stage, context: int, names: Iterable[str]) -> None:
    engine = await stage.add(context_length=context)
    for name in names:
        path, make, code = OVERSIZED[name]
        status, answer = await stage.post(path, make())
        assert (status, answer["error"]["code"]) == (413 if code == "body_too_large" else 400, code), name
        assert len(answer["error"]["message"]) < 500 and untouched(engine), name


async def test_a_compressed_body_counts_as_decompressed(stage: Stage) -> None:
    await stage.add()
    for padding, expected in ((1_000_000, 200), (9_000_000, 413)):
        data = gzip.compress(json.dumps({"model": "tiny", "prompt": "x", "user": " " * padding}).encode(), 1)
        assert (await stage.post(COMPLETION, data, **{"content-encoding": "gzip"}))[0] == expected


@pytest.mark.long
async def test_a_million_tokens_fit_as_text_as_ids_and_as_a_chat(tmp_path: Path) -> None:
    async with staged(tmp_path) as stage:  # a gateway of its own: the context raises its limits for good
        await _send_a_million_tokens(stage)
        await stage.clear()


async def _send_a_million_tokens(stage: Stage) -> None:
    engine = await stage.add(context_length=2**20, vocab_size=200_000)
    text = "<|assistant|>" * 1_040_000  # 13 MB
    for path, body in (
        (COMPLETION, {"prompt": text}),
        (GENERATE, {"input_ids": [199_999] * 1_048_000}),
        (CHAT, {"messages": [user(text)]}),
    ):
        assert (await stage.post(path, body))[0] == 200
        assert len(engine.generated.pop()["input_ids"]) >= 1_040_000


async def test_what_only_looks_large_is_served(stage: Stage) -> None:
    await stage.add()
    reasoned = {"role": "assistant", "content": "yes", "reasoning_content": WORD * 9000}
    for body in (
        {"messages": [user(WORD * 4070)]},
        {"messages": [user("why"), reasoned, user("so")]},
        {"messages": [user('[{\\"' * 300)]},
    ):
        assert (await stage.post(CHAT, body))[0] == 200


@pytest.mark.parametrize("field", ["image_data", "video_data", "audio_data"])
async def test_media_cannot_name_a_file_or_another_host(stage: Stage, field: str) -> None:
    engine = await stage.add()
    file = str(stage.plain)
    sources = [file, f"file://{file}", "../plain/tokenizer.json", "/abc/def", f"data:/../..{file},AAAA", "ftp://x/a"]
    sources += [
        f"http://{host}/a.png"
        for host in ("example.com", "cdn.example.com.test", "cdn.example.com@a.test", "a.test\\@cdn.example.com",
                     "xmedia.example.com", "localhost", "a.test#.media.example.com")
    ]  # fmt: skip
    for source in sources:
        forms: list[Any] = [source, [JPEG, source], [[source]], *({key: source} for key in ("url", "video_path"))]
        for form in forms:
            status, answer = await stage.post(GENERATE, {"text": "x", field: form})
            assert (status, answer["error"]["code"], answer["error"]["param"]) == (400, "media_not_allowed", field)
    assert untouched(engine)


async def test_inline_media_and_allowed_urls_are_forwarded(stage: Stage) -> None:
    engine = await stage.add()
    inline = f"data:image/jpeg;base64,{JPEG}"
    urls = ["https://CDN.example.com/a.png?b", "http://eu.media.example.com:81/a", "https://localhost:8443/a"]
    media = [*urls, inline, {"url": inline, "detail": "high"}]
    body = {"text": "x", "image_data": [*media, JPEG], "encoder_urls": [engine.record.url]}
    assert (await stage.post(GENERATE, body))[0] == 200
    (request,) = engine.generated
    assert request["image_data"] == [*media, inline] and "encoder_urls" not in request


async def test_a_chat_takes_no_media_to_its_renderer(stage: Stage) -> None:
    engine = await stage.add()
    image = {"image_url": {"url": str(stage.plain)}}
    await stage.post(CHAT, {"messages": [user([{"type": "text", "text": "x", **image}])], "image_data": "a.png"})
    assert engine.rendered == [{"messages": [user([{"type": "text", "text": "x"}])]}]


@pytest.mark.parametrize(("flags", "status"), [((), 200), (("--media-url-hosts", ""), 400)])
async def test_without_a_list_only_public_urls_pass(stage: Stage, flags: tuple[str, ...], status: int) -> None:
    engine = await stage.add()
    cluster = stage.cluster
    name = f"gw{status}"
    url, admin = await cluster.spawn_gateway(name, name, [stage.command[0], *flags])

    async def routes() -> bool:
        return bool((await cluster.get(admin + "/v1/status"))["routable"])

    await until(routes, 10, "it routes")

    async def post(path: str, body: dict[str, Any]) -> int:
        async with stage.http.post(url + path, json=body) as answer:
            assert answer.ok or (await answer.json())["error"]["code"] == "media_not_allowed"
            return answer.status

    assert await post(GENERATE, {"text": "x", "image_data": engine.record.url}) == 400
    assert await post("/v1/embeddings", {"input": [{"image": engine.record.url}]}) == 400
    assert not engine.generated
    # a scripted engine fetches nothing
    assert await post(GENERATE, {"text": "x", "image_data": "https://cdn.example.com/a.png"}) == status
    cluster.processes[name].kill()
