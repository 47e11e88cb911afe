"""Chats with images and video through a gateway on the real SGLang, with a tiny random vision model in float32."""

import asyncio
import contextlib

import httpx
import psutil
import pytest
import pytest_asyncio

from infctl.adapters.free_port import free_engine_port
from infctl.client.local.plan import Engine, Layout, profile
from infctl.store.codec import decode
from infctl.store.records.cluster import Secret
from tests.support.clients.frames import aiter_frames
from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import running
from tests.support.clusters.moves import Moves
from tests.support.engines.real_engine import fast_start, need_sglang, need_sglang_1
from tests.support.engines.sglang_site.fault_hooks import hold_at
from tests.support.engines.tiny_model import CONTEXT
from tests.support.engines.tiny_vision_model import write_vision_model
from tests.support.inputs.images import image, picture, text, tool_turn, user, video

pytestmark = [
    pytest.mark.faults,
    pytest.mark.sglang,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(1200),
]

CHAT = "/v1/chat/completions"
TOKENS = 24
HELD_AT = 13
TWO_IMAGES = [user(text("Compare"), image(picture(1)), text("with"), image(picture(2, (420, 300), "JPEG")))]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    need_sglang()
    folder = tmp_path_factory.mktemp("vision")
    media = write_vision_model(folder / "vlm")
    engine = profile(Engine.SGLANG, Layout(folder), model=str(folder / "vlm"))
    env = fast_start()
    env["SGLANG_DISABLED_MODEL_ARCHS"] = env["SGLANG_DISABLED_MODEL_ARCHS"].replace("qwen2_5_vl", "llama")
    spec = {"engine": "sglang", "python": engine.python, "modelPath": engine.model_path, "env": engine.env | env}
    spec |= {"maxRunning": 8, "health": {"warmup": False}, "restart": {"firstDelaySeconds": 30}}
    args = (*engine.args, "--enable-multimodal")
    a = free_engine_port()
    b = free_engine_port()
    async with running(folder, tp=1, sim=args, patience=900, ports={"a": a, "b": b}, **spec) as started:
        started.media = media
        yield started
        with contextlib.suppress(psutil.NoSuchProcess):
            (await started.tree("b"))[0].kill()  # an orderly stop takes ten seconds


@pytest_asyncio.fixture(loop_scope="module")
async def http(cluster):
    async with httpx.AsyncClient(base_url=cluster.url, timeout=300, trust_env=False) as client:
        yield client


def chat(messages, **more):
    return {"model": "tiny", "messages": messages, "max_tokens": TOKENS, "temperature": 0, "ignore_eos": True, **more}


@pytest.mark.parametrize(
    "messages",
    [TWO_IMAGES, tool_turn(text("Here"), image(picture(3))), [user(video(1, max_frames=2), image(picture()))]],
    ids=["user", "tool", "video"],
)
async def test_the_answer_and_the_count_are_those_of_sglangs_own_route(cluster, http, messages):
    body = chat(messages, logit_bias=dict.fromkeys(cluster.media.values(), -100), max_tokens=8)
    key = decode(Secret, (await cluster.store.get(cluster.keys.secret("b"))).value).api_key
    url = (await cluster.endpoint("b")).url + CHAT
    direct = (await http.post(url, json=body, headers={"authorization": f"Bearer {key}"})).json()
    through = (await http.post(CHAT, json=body)).json()
    assert through["choices"][0]["message"]["content"] == direct["choices"][0]["message"]["content"]
    assert through["usage"]["prompt_tokens"] == direct["usage"]["prompt_tokens"]
    room = CONTEXT - direct["usage"]["prompt_tokens"]
    too_long = (await http.post(CHAT, json={**body, "max_tokens": room + 1})).json()["error"]  # counted before it runs
    assert too_long["code"] == "context_length_exceeded" and f"total of {CONTEXT + 1} tokens" in too_long["message"]


async def test_the_processor_gets_its_options(http):
    async def answer(*seeds, **more):
        body = chat([user(*(image(picture(seed)) for seed in seeds))], max_tokens=8, **more)
        return (await http.post(CHAT, json=body)).json()["choices"][0]["message"]

    need_sglang_1()
    assert await answer(1, 2, mm_processor_kwargs={"reverse": True}) == await answer(2, 1) != await answer(1, 2)


async def test_placeholders_and_bad_images_hurt_no_worker(cluster, http):
    typed = text("<|vision_start|><|image_pad|><|vision_end|> <|video_pad|>")
    body = chat([user(typed, image(picture()))], logit_bias={cluster.media["image_token_id"]: 100}, max_tokens=8)
    answer = (await http.post(CHAT, json={**body, "return_token_ids": True})).json()
    assert answer["choices"][0]["token_ids"] and not {*answer["choices"][0]["token_ids"]} & {*cluster.media.values()}
    for bad in (picture()[:-2000], picture(size=(900, 2))):
        error = (await http.post(CHAT, json=chat([user(image(bad))]))).json()["error"]
        assert error["code"] == "invalid_image"
    unlimited = chat([user(image(picture(4, (448, 448))))], max_tokens=None, stop_regex=".")
    assert (await http.post(CHAT, json=unlimited)).status_code == 200
    assert not await cluster.faults()


async def test_a_moved_chat_finds_its_slices_in_the_cache(cluster, http):
    """To the gateway a held stream is stalled, so it moves while its source is alive."""
    need_sglang_1()  # 0.5 does not count its prefill steps
    parts = [part for seed in (7, 8, 9) for part in (text("the lease holds " * 60), image(picture(seed, (448, 448))))]
    body = chat([user(*parts)], return_token_ids=True, cache_salt="tenant", regex="[a-z ]{400}")
    whole = (await http.post(CHAT, json=body, headers={"x-infctl-group": "a"})).json()
    moves = Moves(cluster)
    prefilled = await moves.prefilled("b")
    steps = await moves.count("b", "total_prefill_steps")
    ids = []
    request = {**body, "logit_bias": hold_at(TOKENS - HELD_AT), "stream": True}
    async with http.stream("POST", CHAT, json=request, headers={"x-infctl-group": "a"}) as response:
        async for frame in aiter_frames(response.aiter_bytes()):
            ids += frame["choices"][0].get("token_ids") or ()
    assert ids == whole["choices"][0]["token_ids"]
    context = whole["usage"]["prompt_tokens"] + HELD_AT
    slices = await moves.count("b", "total_prefill_steps") - steps
    assert slices >= 2
    least = context - slices  # SGLang caches the token that a slice generates, and it may be the next one
    assert least <= await moves.prefilled("b") - prefilled < context + 128, "each token once, and perhaps a canary"


async def test_a_chat_with_media_survives_a_killed_scheduler(cluster, http):
    """The last test here, because the group stays down. With a video, the processor tokenises all its text again."""
    body = chat([user(video(5), *TWO_IMAGES[0]["content"])], return_token_ids=True)  # `b` has not seen it
    whole = (await http.post(CHAT, json=body, headers={"x-infctl-group": "a"})).json()
    expected = whole["choices"][0]["token_ids"]
    prompt = whole["usage"]["prompt_tokens"]
    other = {**body, "messages": [user(video(6), *TWO_IMAGES[0]["content"])], "max_tokens": 8}
    assert (await http.post(CHAT, json=other)).json()["choices"][0]["token_ids"] != expected[:8]
    (scheduler,) = (
        process for process in await cluster.tree("a") if "sglang::scheduler" in " ".join(process.cmdline())
    )
    ids = []
    frames = []

    async def stream():
        hold = hold_at(TOKENS - HELD_AT)
        request = {**body, "logit_bias": hold, "stream": True, "stream_options": {"include_usage": True}}
        async with http.stream("POST", CHAT, json=request, headers={"x-infctl-group": "a"}) as response:
            assert response.headers["x-infctl-recovery"].startswith("continuable")
            async for frame in aiter_frames(response.aiter_bytes()):
                frames.append(frame)
                ids.extend(token for choice in frame.get("choices", ()) for token in choice.get("token_ids") or ())

    streaming = asyncio.create_task(stream())
    await until(lambda: len(ids) >= HELD_AT or streaming.done(), 120, "the first tokens")
    scheduler.kill()
    await streaming
    assert ids == expected, frames[-1]
    usage = frames[-1]["usage"]
    assert usage["prompt_tokens"] == prompt
    assert usage["infctl"]["recomputed_tokens"] == prompt + HELD_AT
