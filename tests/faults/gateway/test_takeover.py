"""When a gateway is killed, frozen or partitioned, its clients resume at another one with no gap or repeat."""

import asyncio
import copy
import json
import re
import signal
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import aiohttp
import openai
import pytest
import pytest_asyncio
from openai.types.chat import ChatCompletion

from infctl.adapters.free_port import free_port
from infctl.domain.request.takeover import join_segments
from infctl.ports.store import Delete
from infctl.sdk import AsyncClient, Chunk
from infctl.store.codec import decode
from infctl.store.records.cluster import Secret, StreamRecord
from infctl.store.records.streams import PromptRecord, SegmentRecord
from tests.faults.gateway.gateway_processes import is_routing, kill, wait_until_journalled
from tests.support.clients.stream_client import Seen, body, come_back, until, watch
from tests.support.clusters.cluster import BIN, Cluster, running
from tests.support.network.proxy import proxy_to

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(240)]

DOCS = Path(__file__).parents[3] / "docs"
SIM = ("--sim-decode-seconds", "0.03")  # each step costs CPU, so few slow ones fill the time
TOKENS = 300  # nine seconds: long enough for a fault to hit in mid-stream, even on a busy machine
ENDLESS = 4000  # it runs for longer than any lease
RESUME = {"x-infctl-resume": "on"}
CONFIG = """\
apiVersion: infctl/v1
kind: GatewayConfig
stopGraceSeconds: 0.5
limits: {leaseTtlSeconds: 3}
"""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    folder = tmp_path_factory.mktemp("cluster")
    (folder / "gateway.yaml").write_text(CONFIG)
    async with running(folder, tp=1, sim=SIM, gateway=command(folder)) as cluster:
        yield cluster


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def expected(cluster: Cluster) -> Seen:
    """The same request over a connection that holds."""
    return await watch(cluster.url, body(tokens=TOKENS))


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def neighbour(cluster: Cluster) -> str:
    """A second gateway, which lives as long as the first."""
    return await start_gateway(cluster, "gw2")


def command(folder: object) -> list[str]:
    return [str(BIN / "infctl-gateway"), "--config", f"{folder}/gateway.yaml"]


async def start_gateway(cluster: Cluster, name: str, *flags: str, port: str = "0") -> str:
    """One more gateway that serves; its address for clients."""
    url, admin = await cluster.spawn_gateway(name, name, [*command(cluster.folder), *flags], port)
    await until(lambda: is_routing(cluster, admin), 15, f"{name} is ready")
    return url


async def begin(url: str, at: int, journal: str = "interval", tokens: int = TOKENS) -> tuple[Seen, asyncio.Task[Seen]]:
    seen = Seen()
    task = asyncio.create_task(watch(url, body(tokens=tokens), seen, headers=RESUME | {"x-infctl-journal": journal}))
    await until(lambda: len(seen.ids) >= at or task.done(), 20, f"{at} tokens")
    return seen, task


def assert_whole(seen: Seen, expected: Seen) -> None:
    assert seen.error is None and seen.broken == []
    assert (seen.ids, seen.text, seen.finish, seen.usage) == (
        expected.ids, expected.text, expected.finish, expected.usage,
    )  # fmt: skip
    assert seen.done and len(seen.response_ids) == 1


def first_frame(seen: Seen) -> float:
    """Seconds from the client's return to its first token."""
    return min(t for t in seen.times if t > seen.came_back[-1]) - seen.came_back[-1]


async def test_thawed_gateway_is_fenced(cluster: Cluster, expected: Seen, neighbour: str) -> None:
    old, task = await begin(neighbour, 50)
    await wait_until_journalled(cluster, "gw2")
    seen = copy.deepcopy(old)
    cluster.processes["gw2"].send_signal(signal.SIGSTOP)
    resumed = asyncio.create_task(come_back(cluster.url, seen))
    await until(lambda: len(seen.ids) > len(old.ids) + 20, 30, "its lease is over, and another gateway goes on")
    tokens_before = len(old.ids)
    cluster.processes["gw2"].send_signal(signal.SIGCONT)
    await asyncio.gather(task, return_exceptions=True)
    assert old.ids == seen.ids[: len(old.ids)] and not old.done and old.error is None
    assert len(old.ids) <= tokens_before + 2, "the frame that it stood still in, and nothing after"
    await resumed
    assert_whole(seen, expected)

    async def ended() -> bool:
        record = await cluster.stream(seen.stream)
        return record is not None and (record.owner, record.term, record.state) == ("gw1", 2, "COMPLETED")

    await until(ended, 10, "its end is written down")
    await asyncio.sleep(0.5)
    assert await ended(), "the thawed gateway wrote over it"
    assert_whole(await come_back(neighbour, Seen(headers=seen.headers)), expected)


@pytest.mark.simulated
async def test_owner_without_etcd_is_relayed(cluster: Cluster, expected: Seen) -> None:
    async with proxy_to(cluster.etcd.endpoint) as link:
        url = await start_gateway(cluster, "gw6", "--endpoints", link.endpoint)
        seen, task = await begin(url, 20)
        await wait_until_journalled(cluster, "gw6")
        link.cut()
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        assert not seen.done
        await until(lambda: is_unregistered(cluster, "gw6"), 15, "its lease is over")
        began = time.monotonic()
        await come_back(cluster.url, seen)
        assert_whole(seen, expected)
        assert min(t for t in seen.times if t > began) - began < 30.0
        record = await cluster.stream(seen.stream)
        assert record and (record.owner, record.term) == ("gw6", 1), "an owner that answers keeps its stream"


@pytest.mark.simulated
async def test_unwritten_stream_is_not_called_lost_after_an_outage(cluster, expected):
    async with proxy_to(cluster.etcd.endpoint) as owner_link, proxy_to(cluster.etcd.endpoint) as other_link:
        owner = await start_gateway(cluster, "late-owner", "--endpoints", owner_link.endpoint)
        owner_link.cut()
        other_link.cut()
        argv = [*command(cluster.folder), "--endpoints", other_link.endpoint]
        other, admin = await cluster.spawn_gateway("no-lease", "no-lease", argv, "0")
        await until(lambda: "store.unavailable" in cluster.log("no-lease"), 30, "it has noticed the outage")

        async def has_expired():
            return await cluster.store.get(cluster.keys.gateway("late-owner")) is None

        await until(has_expired, 30, "the other gateway cannot learn the owner's address, and so cannot ask it")
        seen, task = await begin(owner, 20)
        await other_link.heal()
        await until(lambda: is_routing(cluster, admin), 30, "it has reached etcd")
        for method in ("GET", "DELETE"):
            async with aiohttp.request(method, f"{other}/v1/streams/{seen.stream}") as response:
                assert response.status == 503
                assert "catching up" in await response.text()
        await owner_link.heal()
        await task
        await until(lambda: cluster.stream(seen.stream), 30, "its record is written")
        assert_whole(await come_back(other, Seen(headers=seen.headers)), expected)


@pytest.mark.simulated
async def test_remote_cancel_is_not_replayed_by_a_cut_off_owner(
    cluster: Cluster,
) -> None:
    async with proxy_to(cluster.etcd.endpoint) as link:
        url = await start_gateway(cluster, "gw11", "--endpoints", link.endpoint)
        seen, task = await begin(url, 20, tokens=ENDLESS)
        await wait_until_journalled(cluster, "gw11")
        link.cut()
        await until(lambda: is_unregistered(cluster, "gw11"), 15, "its lease is over")
        async with aiohttp.ClientSession() as http:
            reply = await (await http.delete(f"{cluster.url}/v1/streams/{seen.stream}")).json()
        assert reply["state"] == "CANCELLED"
        await until(lambda: are_running(cluster, 0), 10, "its engine has forgotten it")
        idle = 0
        for _ in range(15):  # a replay would begin at once and run for seconds; a canary is short
            idle += await are_running(cluster, 0)
            await asyncio.sleep(0.1)
        tokens_before = len(seen.ids)  # only now: the last tokens before the abort may still have been on their way
        assert idle >= 5 and tokens_before < ENDLESS and not task.done()
        await link.heal()
        await asyncio.gather(task, return_exceptions=True)
        assert (len(seen.ids), seen.done, seen.error) == (tokens_before, False, None), (
            "another gateway had the last word"
        )
        record = await cluster.stream(seen.stream)
        assert record and (record.owner, record.term, record.state) == ("gw1", 2, "CANCELLED")
    kill(cluster, "gw11")


@pytest.mark.simulated
async def test_cancel_after_the_owner_restarted(cluster: Cluster) -> None:
    url = await start_gateway(cluster, "gw12")
    (deleted, first), (cancelled, second) = [await begin(url, 20, tokens=ENDLESS) for _ in range(2)]
    await wait_until_journalled(cluster, "gw12", 2)
    kill(cluster, "gw12")
    await asyncio.gather(first, second, return_exceptions=True)
    await until(lambda: is_unregistered(cluster, "gw12"), 15, "its lease is over")
    await start_gateway(cluster, "gw12")
    await until(lambda: cluster.store.get(cluster.keys.gateway("gw12")), 15, "it is registered again")

    async with aiohttp.ClientSession() as http, http.delete(f"{cluster.url}/v1/streams/{deleted.stream}") as response:
        assert (await response.json())["state"] == "CANCELLED"
    code, out, err = await cluster.cli("cancel", f"stream/{cancelled.stream}", "--yes", "-m", "a test")
    assert code == 0, out + err
    for seen in (deleted, cancelled):
        await come_back(cluster.url, seen)
        assert seen.error is not None and seen.error["type"] == "cancelled"
    kill(cluster, "gw12")


async def are_running(cluster: Cluster, count: int) -> bool:
    """Whether the engines run so many requests, by their own word."""
    running = 0
    async with aiohttp.ClientSession() as http:
        for group in ("a", "b"):
            endpoint = await cluster.endpoint(group)
            secret = await cluster.read_record(cluster.keys.secret(group), Secret)
            assert endpoint and isinstance(secret, Secret)
            headers = {"authorization": f"Bearer {secret.api_key}"}
            async with http.get(endpoint.url + "/v1/loads", headers=headers) as answer:
                running += sum(load["num_running_reqs"] for load in (await answer.json())["loads"])
    return running == count


async def is_unregistered(cluster: Cluster, name: str) -> bool:
    return await cluster.store.get(cluster.keys.gateway(name)) is None


async def test_documented_resume_script(cluster: Cluster, expected: Seen) -> None:
    url = await start_gateway(cluster, "gw7")
    recipe = re.search(r"```bash\n(.*?)```", (DOCS / "clients" / "resume.md").read_text(), re.DOTALL)
    assert recipe
    script = await asyncio.create_subprocess_exec(
        "bash", "-c", recipe[1], "resume.sh", json.dumps(body(tokens=TOKENS)), url, cluster.url,
        stdout=asyncio.subprocess.PIPE,
    )  # fmt: skip
    assert script.stdout
    async with asyncio.timeout(60):
        lines = [await script.stdout.readline() for _ in range(30)]
        await wait_until_journalled(cluster, "gw7")
        kill(cluster, "gw7")
        lines += (await script.stdout.read()).splitlines()
        assert await script.wait() == 0
    assert lines[-1] == b"[DONE]"
    choices = [choice for line in lines[:-1] for choice in json.loads(line)["choices"]]
    assert [token for choice in choices for token in choice.get("token_ids", [])] == expected.ids
    assert "".join(choice["text"] for choice in choices) == expected.text


async def test_sdk_survives_a_killed_or_stopped_gateway(cluster: Cluster, expected: Seen) -> None:
    for chunks in await asyncio.gather(
        *(read_through_signal(cluster, end) for end in (signal.SIGKILL, signal.SIGTERM))
    ):
        assert [token for chunk in chunks for token in chunk.token_ids] == expected.ids
        assert "".join(chunk.text for chunk in chunks) == expected.text
        assert chunks[-1].usage and chunks[-1].usage["completion_tokens"] == TOKENS


async def read_through_signal(cluster: Cluster, end: signal.Signals) -> list[Chunk]:
    name = f"sdk-{end.name.lower()}"
    url = await start_gateway(cluster, name)
    chunks = []
    async with AsyncClient([url, cluster.url]) as client:
        async for chunk in client.completion(**body(tokens=TOKENS)):
            chunks.append(chunk)
            if len(chunks) == 60:
                await wait_until_journalled(cluster, name)
                cluster.processes[name].send_signal(end)
    return chunks


@pytest.mark.long
async def test_choices_with_logprobs_survive_a_takeover(cluster: Cluster) -> None:
    request = body(["The worker", "A gateway counts"], 400, n=2, logprobs=2)  # type: ignore[arg-type]
    url = await start_gateway(cluster, "gw10")
    chats = openai.AsyncOpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0, default_headers=RESUME)
    options = {"n": 2, "logprobs": True, "top_logprobs": 2, "extra_body": {"ignore_eos": True}}
    messages = [{"role": "user", "content": "Hello"}]
    chat_request: Any = {"model": "tiny", "messages": messages, "max_tokens": 800, "temperature": 0, **options}
    other = chats.with_options(base_url=f"{cluster.url}/v1")
    whole, expected_chat = await asyncio.gather(
        read_choices([cluster.url], request), other.chat.completions.create(**chat_request)
    )
    stream = await chats.chat.completions.create(stream=True, **chat_request)
    first = [await anext(stream) for _ in range(40)]

    async def fail() -> None:
        await wait_until_journalled(cluster, "gw10", streams=6)
        kill(cluster, "gw10")

    output = await read_choices([url, cluster.url], request, fail)
    assert output == whole
    with pytest.raises(openai.APIError):
        async for chunk in stream:
            first.append(chunk)
    request_id = first[0].id.removeprefix("chatcmpl-")
    again = await other.get(f"/streams/{request_id}?stream=false", cast_to=ChatCompletion)
    assert again.id == first[0].id and again.usage and again.usage.completion_tokens == 1600
    for resumed, unbroken in zip(again.choices, expected_chat.choices, strict=True):
        assert (resumed.message, resumed.logprobs, resumed.finish_reason) == (
            unbroken.message, unbroken.logprobs, unbroken.finish_reason,
        )  # fmt: skip
        streamed_choices = [
            choice for chunk in first for choice in chunk.choices if choice.index == resumed.index and choice.logprobs
        ]
        tokens_before = [token for choice in streamed_choices for token in choice.logprobs.content or ()]
        assert (
            tokens_before
            and resumed.logprobs
            and resumed.logprobs.content
            and tokens_before == resumed.logprobs.content[: len(tokens_before)]
        )
    await chats.close()
    records = [await cluster.stream(f"{request_id}{number:02x}") for number in (0, 1)]
    assert [record and record.term for record in records] == [2, 2]


@pytest.mark.simulated
async def test_unseeded_samples_are_generated_again_after_a_takeover(cluster: Cluster) -> None:
    url = await start_gateway(cluster, "unseeded")

    async def fail() -> None:
        await wait_until_journalled(cluster, "unseeded", streams=4)
        kill(cluster, "unseeded")
        records = [decode(StreamRecord, kv.value) for kv in (await cluster.store.range(cluster.keys.streams)).kvs]
        (request_id,) = {record.parent for record in records if record.owner == "unseeded"}
        await cluster.store.txn([], [Delete(cluster.keys.request_tokens(request_id), prefix=True)])  # as if it lagged

    request = body(["The worker", "The worker"], 300, n=2, temperature=1)  # type: ignore[arg-type]
    output = await read_choices([url, cluster.url], request, fail)
    assert output["usage"]["completion_tokens"] == 1200
    assert len({tuple(output[index, "ids"]) for index in range(4)}) == 4


async def read_choices(
    urls: list[str], request: dict[str, Any], fault: Callable[[], Awaitable[None]] | None = None
) -> dict[Any, Any]:
    """Everything that the Python client is told of each answer, joined. `fault` runs after the 40th chunk."""
    chunks: list[Chunk] = []
    output: dict[Any, Any] = defaultdict(list)
    async with AsyncClient(urls) as client:
        async for chunk in client.completion(**request):
            chunks.append(chunk)
            if fault and len(chunks) == 40:
                await fault()
            output["usage"] = chunk.usage and {k: v for k, v in chunk.usage.items() if k.endswith("_tokens")}
            output[chunk.index, "text"] += chunk.text
            output[chunk.index, "ids"] += chunk.token_ids
            for choice in chunk.body["choices"]:
                for name, values in (choice["logprobs"] or {}).items():
                    output[chunk.index, name] += values
    return output


async def test_a_restart_loses_no_stream_whose_client_comes_back(cluster: Cluster, expected: Seen) -> None:
    """Two gateways share a port; the one that is told to stop leaves its streams to the other."""
    port = str(free_port())
    await start_gateway(cluster, "gw8", "--share-port", port=port)
    url = await start_gateway(cluster, "gw9", "--share-port", port=port)
    begun = []
    owners = set()
    while "gw8" not in owners:  # the kernel deals connections out
        begun.append(await begin(url, 5))
        name = begun[-1][0].stream
        owners.add((await until(lambda name=name: cluster.stream(name), 20, "its record")).owner)
        assert len(begun) < 40
    cluster.processes["gw8"].terminate()
    await asyncio.gather(*(task for _, task in begun))
    moved = [seen for seen, _ in begun if seen.error]
    assert moved and all(seen.error and seen.error["code"] == "moved" for seen in moved)
    for seen in moved:
        seen.error = None
    await asyncio.gather(*(come_back(url, seen) for seen in moved))
    for seen, _ in begun:
        assert_whole(seen, expected)
    assert cluster.processes["gw8"].wait(20) == 0


@pytest.mark.simulated
async def test_an_idempotency_key_joins_the_first_request_at_any_gateway(
    cluster: Cluster, expected: Seen, neighbour: str
) -> None:
    key = {"idempotency-key": "order 66"}
    begun = Seen()
    first = asyncio.create_task(watch(cluster.url, body(tokens=TOKENS), begun, headers=key))
    await until(lambda: begun.ids, 20, "the first request is answered")
    second = asyncio.create_task(watch(neighbour, body(tokens=TOKENS), headers=key))
    other = await watch(cluster.url, body(tokens=TOKENS + 1), headers=key)
    assert other.status == 409 and other.error and other.error["code"] == "idempotency_key_reused"
    for seen in await asyncio.gather(first, second):
        assert_whole(seen, expected)
    assert (await first).stream == (await second).stream
    assert (await watch(neighbour, body(tokens=TOKENS), headers=key)).stream == (await first).stream, "and later, too"


async def read_completed_record(cluster: Cluster, stream: str) -> object:
    record = await cluster.stream(stream)
    return record if record and record.state == "COMPLETED" else None


@pytest.mark.simulated
async def test_takeover_race_and_second_takeover(cluster: Cluster, expected: Seen, neighbour: str) -> None:
    patient = cluster.folder / "patient.yaml"  # its lease outlives this test: who waits for the end of it is found out
    patient.write_text(CONFIG.replace("leaseTtlSeconds: 3", "leaseTtlSeconds: 60"))
    first = await start_gateway(cluster, "gw3", "--config", str(patient))
    (seen, task), (synced, whole) = await asyncio.gather(begin(first, 60), begin(first, 60, "sync"))
    await wait_until_journalled(cluster, "gw3", streams=2)
    kill(cluster, "gw3")
    await asyncio.gather(task, whole, return_exceptions=True)
    listing = await cluster.store.range(f"{cluster.keys.tokens}{synced.stream}/")
    segments = [(1, segment.start, segment.ids) for segment in (decode(SegmentRecord, kv.value) for kv in listing.kvs)]
    assert join_segments(segments, 1)[: len(synced.ids)] == synced.ids, (
        "a client of `sync` has nothing that etcd has not"
    )
    cached = (await cluster.stream(seen.stream)).cached_tokens
    other = copy.deepcopy(seen)
    further = len(seen.ids) + 70
    both = [asyncio.create_task(come_back(url, client)) for url, client in ((cluster.url, seen), (neighbour, other))]
    await until(lambda: min(len(seen.ids), len(other.ids)) >= further, 30, "both go on")
    assert first_frame(seen) < 30.0
    record = await cluster.stream(seen.stream)
    assert record and record.term == 2 and record.owner in ("gw1", "gw2"), "one took it, the other shows it"

    owner = {"gw1": "gateway", "gw2": "gw2"}[record.owner]
    kill(cluster, owner)
    await asyncio.gather(*both, return_exceptions=True)
    last = {"gateway": neighbour, "gw2": cluster.url}[owner]
    await asyncio.gather(come_back(last, seen), come_back(last, other))
    assert_whole(seen, expected)
    assert_whole(other, expected)
    assert seen.cached == cached, "what the first worker had cached"
    record = await until(lambda: read_completed_record(cluster, seen.stream), 20, "its end is recorded")
    assert record.term == 3 and [term for term, _ in record.chain] == [1, 2, 3]
    assert any(comment.startswith("infctl taken-over term=") for comment in (*seen.comments, *other.comments))
    prompt = await cluster.store.get(cluster.keys.prompt(seen.stream))
    assert prompt and len(decode(PromptRecord, prompt.value).ids) == record.prompt_tokens
