"""A request has one revision and one tokenizer, goes where it fits, and has the right salt and seed."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from tests.support.clients.stream_client import Seen, body, come_back, until, watch
from tests.support.fakes.scripted_engines import WORD, Engine, Stage, staged, write_tokenizer

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module")]

PROMPT = "the worker holds"
CHAT = {"messages": [{"role": "user", "content": PROMPT}]}
ROUTES: dict[str, dict[str, Any]] = {
    "/v1/chat/completions": {**CHAT, "max_tokens": 2},
    "/v1/completions": {"prompt": PROMPT, "max_tokens": 2},
    "/generate": {"text": PROMPT, "sampling_params": {"max_new_tokens": 2}},
}
RESUME = {"x-infctl-resume": "on", "x-infctl-journal": "sync"}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Stage]:
    async with staged(tmp_path_factory.mktemp("stage"), "admission: {queueSeconds: 60}\n") as stage:
        yield stage


def texts(answer: Any) -> list[str]:
    choices = answer.get("choices", [answer])
    return [choice["message"]["content"] if "message" in choice else choice["text"] for choice in choices]


def got_own_vocabulary(*engines: Engine) -> bool:
    """Return whether each engine got only prompts in its own vocabulary."""
    return all(
        PROMPT in engine.tokenizer.decode(request["input_ids"]) for engine in engines for request in engine.generated
    )


async def begin(
    stage: Stage, engine: Engine, after: int, url: str = "", **fields: Any
) -> tuple[Seen, asyncio.Task[Seen]]:
    """Start a stream on `engine`, which holds it after so many tokens."""
    engine.hold(after)
    seen = Seen()
    before = len(engine.generated)
    request = body(PROMPT, 10, **fields)
    task = asyncio.create_task(watch(url or stage.cluster.url, request, seen, engine.record.group, headers=RESUME))
    await until(lambda: len(engine.generated) > before and seen.status and len(seen.ids) == after, 10, "it has begun")
    return seen, task


async def begin_elsewhere(stage: Stage, engine: Engine, **fields: Any) -> tuple[Seen, asyncio.Task[Seen]]:
    """As `begin` without a token, at a second gateway."""
    url, admin = await stage.cluster.spawn_gateway("gw2", "gw2", stage.command)

    async def routes() -> bool:
        return engine.record.launch in (await stage.cluster.get(admin + "/v1/status"))["routable"]

    await until(routes, 10, "the second gateway routes")
    return await begin(stage, engine, 0, url, **fields)


async def kill_second_gateway(stage: Stage, task: asyncio.Task[Seen]) -> None:
    stage.cluster.processes["gw2"].kill()
    stage.cluster.processes["gw2"].wait(5)
    await asyncio.gather(task, return_exceptions=True)


async def waiting(stage: Stage) -> bool:
    return bool((await stage.cluster.get(stage.cluster.admin + "/v1/status"))["admission"]["waiting"])


@pytest.mark.parametrize("path", ROUTES)
async def test_two_tokenizers_in_a_pool_both_serve_and_neither_garbles(stage: Stage, path: str) -> None:
    old = await stage.add()
    new = await stage.add(stage.reversed, revision="new")
    for _ in range(40):
        status, answer = await stage.post(path, ROUTES[path])
        assert (status, texts(answer)) == (200, [WORD * 2])
    assert old.generated and new.generated and got_own_vocabulary(old, new)


async def test_all_answers_of_a_request_use_one_variant(stage: Stage) -> None:
    old = await stage.add()
    new = await stage.add(stage.reversed, revision="new")
    _, answer = await stage.post("/v1/completions", {"prompt": [PROMPT] * 2, "n": 3, "max_tokens": 2})
    assert texts(answer) == [WORD * 2] * 6 and got_own_vocabulary(old, new)
    assert sorted((len(old.generated), len(new.generated))) == [0, 6]


async def test_a_pair_has_one_variant_and_each_half_its_salt(stage: Stage) -> None:
    engines = [
        await stage.add(file, revision=revision, role=role, cache_salt=f"{revision}-{role}")
        for file, revision in ((stage.plain, "old"), (stage.reversed, "new"))
        for role in ("prefill", "decode")
    ]
    await stage.paired(2)
    for _ in range(40):
        assert texts((await stage.post("/generate", ROUTES["/generate"]))[1]) == [WORD * 2]
    assert got_own_vocabulary(*engines)
    assert all(
        {request["cache_salt"] for request in engine.generated} == {engine.record.cache_salt} for engine in engines
    )


async def test_a_queued_request_takes_a_variant_that_appears(stage: Stage) -> None:
    old = await stage.add(max_running=1, max_queued=0)
    _, first = await begin(stage, old, 1)
    second = asyncio.create_task(stage.post("/v1/chat/completions", ROUTES["/v1/chat/completions"]))
    await until(lambda: waiting(stage), 10, "it is queued")
    new = await stage.add(stage.reversed, revision="new")
    assert texts((await second)[1]) == [WORD * 2] and len(new.generated) == 1 and got_own_vocabulary(new)
    old.flowing.set()
    await first


async def test_a_request_that_one_variant_refuses_as_full_goes_to_the_other(stage: Stage) -> None:
    old = await stage.add(max_running=10**6)
    new = await stage.add(stage.reversed, revision="new")
    old.full = True
    status, answer = await stage.post("/v1/completions", ROUTES["/v1/completions"])
    assert (status, texts(answer)) == (200, [WORD * 2]) and got_own_vocabulary(old, new)


async def test_only_a_stream_without_tokens_changes_variant(stage: Stage) -> None:
    old = await stage.add()
    begun, later = await begin(stage, old, 3)
    fresh, task = await begin(stage, old, 0)
    new = await stage.add(stage.reversed, revision="new")
    await stage.kill(old)
    await task
    assert (fresh.text, fresh.error, fresh.broken) == (WORD * 10, None, []) and got_own_vocabulary(new)
    await stage.add()
    await later
    assert (begun.text, begun.error) == (WORD * 10, None) and len(new.generated) == 1


async def test_a_takeover_keeps_variant_and_salt(stage: Stage) -> None:
    lost = await stage.add()
    own = await stage.add(stage.reversed, revision="new", cache_salt="weights")
    seen, task = await begin_elsewhere(stage, lost, cache_salt="tenant")
    own.hold(3)
    await stage.kill(lost)  # before its first token, so the stored prompt has to change too
    await until(lambda: len(seen.ids) == 3, 10, "it runs on the other variant")
    other = await stage.add()
    await kill_second_gateway(stage, task)
    own.flowing.set()
    await come_back(stage.cluster.url, seen)
    assert (seen.text, seen.error, other.generated) == (WORD * 10, None, []) and got_own_vocabulary(own)
    first, second = own.generated
    assert first["cache_salt"] == second["cache_salt"] != "weights"


async def test_truncation_and_padding_of_a_tokenizer_never_apply(stage: Stage) -> None:
    truncation = {"direction": "Right", "max_length": 512, "strategy": "LongestFirst", "stride": 0}
    padding = {"strategy": {"Fixed": 512}, "direction": "Right", "pad_id": 0, "pad_type_id": 0, "pad_token": "<|pad|>"}
    await stage.add(write_tokenizer(stage.cluster.folder / "cut", truncation=truncation, padding=padding))
    for tokens in (1500, 3):
        _, answer = await stage.post("/v1/completions", {"prompt": WORD * tokens})
        assert answer["usage"]["prompt_tokens"] == tokens


@pytest.mark.parametrize("path", ROUTES)
@pytest.mark.parametrize("endpoint_salt", ["", "weights"])
async def test_salts_separate_tenants_and_cannot_spell_an_endpoints(
    stage: Stage, path: str, endpoint_salt: str
) -> None:
    engine = await stage.add(cache_salt=endpoint_salt)
    for salt in (None, "a", "b", "weights"):
        for _ in range(2):
            assert (await stage.post(path, {**ROUTES[path], "cache_salt": salt}))[0] == 200
    sent = [request.get("cache_salt", "") for request in engine.generated]
    assert sent == [salt for salt in sent[::2] for _ in range(2)] and len(set(sent)) == 4
    assert sent[0] == endpoint_salt and "weights" not in sent[2:]


async def test_replay_is_salted_for_its_new_worker(stage: Stage) -> None:
    first = await stage.add(cache_salt="bf16")
    second = await stage.add(cache_salt="fp8")
    _, task = await begin(stage, first, 3, cache_salt="tenant")
    await stage.kill(first)
    await task
    await stage.post("/v1/completions", {"prompt": [PROMPT] * 2, "cache_salt": ["tenant", "other"]})
    replayed, *batch = [request["cache_salt"] for request in second.generated]
    assert batch.count(replayed) == 1 and replayed not in ("fp8", first.generated[0]["cache_salt"])


async def test_request_goes_where_its_context_fits(stage: Stage) -> None:
    small = await stage.add(context_length=8000)
    large = await stage.add(context_length=20_000)
    assert (await stage.post("/v1/chat/completions", CHAT))[0] == 200
    for _ in range(4):
        for words in (3, 9000):
            assert (await stage.post("/v1/completions", {"prompt": WORD * words, "max_tokens": 9000}))[0] == 200
    long_chat = {"messages": [{"role": "user", "content": WORD * 9000}]}
    assert (await stage.post("/v1/chat/completions", long_chat))[0] == 200
    # A slice asks for one token, or for two if the next must wait for a decode step.
    without_slices = [request for request in large.generated if request["sampling_params"]["max_new_tokens"] > 2]
    assert (len(small.generated), len(without_slices)) == (1, 9)
    for engine in (small, large):
        last = engine.generated[-1]
        assert len(last["input_ids"]) + last["sampling_params"]["max_new_tokens"] == engine.record.context_length - 2


async def test_unlimited_chat_prefers_a_long_context(stage: Stage) -> None:
    small = await stage.add(context_length=200)
    large = await stage.add(max_running=1, max_queued=0)
    assert (await stage.post("/v1/chat/completions", CHAT))[0] == 200 and not small.generated
    _, task = await begin(stage, large, 1)
    assert (await stage.post("/v1/chat/completions", CHAT))[0] == 200 and len(small.generated) == 1
    large.flowing.set()
    await task


async def test_chat_is_rendered_again_for_another_variant(stage: Stage) -> None:
    old = await stage.add()
    old.hold()
    chat = asyncio.create_task(stage.post("/v1/chat/completions", {**CHAT, "max_tokens": 2, "n": 2}))
    await until(lambda: len(old.generated) == 2, 10, "both answers are on it")
    new = await stage.add(stage.reversed, revision="new")
    await stage.kill(old)
    assert texts((await chat)[1]) == [WORD * 2] * 2 and len(new.rendered) == 1 and got_own_vocabulary(new)


async def test_a_request_without_a_limit_is_recovered_on_a_smaller_worker(stage: Stage) -> None:
    first = await stage.add(context_length=4096)
    second = await stage.add(context_length=4000)
    seen, task = await begin(stage, first, 3, max_tokens=None)
    await stage.kill(first)
    await task
    (replay,) = second.generated
    assert seen.error is None and len(replay["input_ids"]) + replay["sampling_params"]["max_new_tokens"] == 3998


@pytest.mark.parametrize(("deterministic", "distinct"), [(True, 6), (False, 0)])
async def test_unseeded_answers_share_no_seed_between_calls(stage: Stage, deterministic: bool, distinct: int) -> None:
    engine = await stage.add(deterministic=deterministic)
    for _ in range(2):
        await stage.post("/v1/chat/completions", {**CHAT, "n": 3})
    assert len({request["sampling_params"].get("sampling_seed") for request in engine.generated} - {None}) == distinct


async def test_stop_ids_beyond_the_vocabulary_reach_no_engine(stage: Stage) -> None:
    engine = await stage.add()
    await stage.post("/v1/chat/completions", {**CHAT, "n": 2, "stop_token_ids": [7, 10**6, -1]})
    assert [request["sampling_params"]["stop_token_ids"] for request in engine.generated] == [[7], [7]]


async def test_a_render_waits_for_a_slow_worker_and_leaves_a_stalled_one(stage: Stage) -> None:
    first = await stage.add()
    second = await stage.add()
    first.rendering.clear()
    chat = asyncio.create_task(stage.post("/v1/chat/completions", CHAT))
    await until(lambda: first.rendered, 10, "it is being rendered")
    await asyncio.sleep(2.5)
    assert not second.rendered and not chat.done()
    await stage.publish(first, state="suspect")
    assert (await chat)[0] == 200 and len(second.rendered) == 1


async def test_tokenizer_is_fetched_and_cached(stage: Stage) -> None:
    cluster = stage.cluster
    file = write_tokenizer(cluster.folder / "remote", reverse=True, version="1.0", padding=None, truncation=None)
    file.write_text(file.read_text() + "\n")  # a digest that the gateway has not seen
    engine = await stage.add(file, publish=False)
    file.unlink()
    engine.refused_downloads = 2  # with a wrong file
    await stage.publish(engine)
    assert texts((await stage.post("/generate", ROUTES["/generate"]))[1]) == [WORD * 2] and engine.downloads == 3

    snapshot = cluster.folder / "gateway" / "gw1.snapshot.json"
    await until(lambda: engine.record.launch in snapshot.read_text(), 10, "the snapshot has the endpoint")
    snapshot.with_name("gw3.snapshot.json").touch(0o600)
    snapshot.with_name("gw3.snapshot.json").write_bytes(snapshot.read_bytes())
    engine.refused_downloads = 10**6
    no_store = ["--endpoints", f"127.0.0.1:{engine.server.port}"]  # answers, but is no etcd
    url, _ = await cluster.spawn_gateway("gw3", "gw3", [*stage.command, *no_store])

    async def serves() -> bool:
        return (await watch(url, body(PROMPT, 2))).text == WORD * 2

    await until(serves, 10, "it serves from its snapshot", every=0.2)
    cluster.processes["gw3"].kill()
