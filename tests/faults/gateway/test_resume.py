"""A client that reconnects gets the rest of its response, with no gap and no repeat."""

import asyncio
from collections.abc import AsyncIterator

import aiohttp
import pytest
import pytest_asyncio

from tests.support.clients.choices_client import Choices
from tests.support.clients.stream_client import Seen, body, come_back, until, watch
from tests.support.clusters.cluster import BIN, Cluster, running

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(240)]

FAST = ("--sim-decode-seconds", "0.02")
RESUME = {"x-infctl-resume": "on"}
CONFIG = """\
apiVersion: infctl/v1
kind: GatewayConfig
limits: {detachGraceSeconds: 8}
"""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    folder = tmp_path_factory.mktemp("cluster")
    (folder / "gateway.yaml").write_text(CONFIG)
    command = [str(BIN / "infctl-gateway"), "--config", str(folder / "gateway.yaml")]
    async with running(folder, tp=1, sim=FAST, gateway=command) as cluster:
        yield cluster


async def cut_at(url: str, tokens: int, at: int, headers: dict[str, str] = RESUME, **more: object) -> Seen:
    """A client that loses its connection after the event that brings it to `at` tokens, however late it reads."""
    async with (
        aiohttp.ClientSession() as http,
        http.post(f"{url}/v1/completions", json=body(tokens=tokens, **more), headers=headers) as answer,
    ):
        seen = Seen(headers=dict(answer.headers))
        async for raw in answer.content:
            seen.line(raw.decode().rstrip("\n"))
            if raw == b"\n" and len(seen.ids) >= at:
                break
    return seen


def assert_whole(seen: Seen, expected: Seen) -> None:
    assert seen.error is None and seen.broken == []
    assert (seen.ids, seen.text, seen.finish, seen.usage) == (
        expected.ids, expected.text, expected.finish, expected.usage,
    )  # fmt: skip
    assert seen.done and len(seen.response_ids) == 1


async def test_resume_within_the_grace_misses_nothing(cluster: Cluster) -> None:
    abandoned = await cut_at(cluster.url, 5000, 5)
    not_resumable = await cut_at(cluster.url, 5000, 5, headers={})
    expected = await watch(cluster.url, body(tokens=250))

    seen = await cut_at(cluster.url, 250, 30)
    record = await until(lambda: find_record(cluster, seen.stream, detached=True), 10, "it goes on without a reader")
    assert record.state == "DECODING"
    other = Seen(headers=seen.headers)
    await asyncio.gather(come_back(cluster.url, seen), come_back(cluster.url, other))
    assert_whole(seen, expected)
    assert_whole(other, expected)
    again = await come_back(cluster.url, Seen(headers=seen.headers))
    assert_whole(again, expected)

    record = await until(
        lambda: find_record(cluster, not_resumable.stream, state="CANCELLED"), 20, "no resume, no grace"
    )
    assert record.committed < 2500
    await until(lambda: find_record(cluster, abandoned.stream, state="CANCELLED"), 20, "the grace is over")
    assert (await come_back(cluster.url, Seen(headers=not_resumable.headers))).status == 404


async def test_wrong_position_conflicts_or_rewinds(cluster: Cluster) -> None:
    expected = await watch(cluster.url, body(tokens=40))
    seen = await cut_at(cluster.url, 40, 10)
    valid_mark = seen.mark
    seen.mark = f"{seen.position}-00000000"
    refused = await come_back(cluster.url, seen)
    assert refused.status == 409 and refused.error and refused.error["type"] == "conflict"
    rewound = Seen(headers=seen.headers, mark=seen.mark)
    await come_back(cluster.url, rewound, "?rewind=true")
    assert_whole(rewound, expected)
    assert rewound.headers["x-infctl-position"] == "0"
    seen.mark = valid_mark
    seen.error = None
    assert_whole(await come_back(cluster.url, seen), expected)
    async with aiohttp.ClientSession() as http:
        async with http.get(f"{cluster.url}/v1/streams/{seen.stream}?stream=false") as answer:
            whole = await answer.json()
        assert whole["choices"][0]["token_ids"] == expected.ids and whole["usage"].items() >= expected.usage.items()
        async with http.get(f"{cluster.url}/v1/streams/{seen.stream}", headers={"last-event-id": "x"}) as answer:
            assert answer.status == 400


async def test_each_choice_resumes_at_its_position(cluster: Cluster) -> None:
    request = body(tokens=100, n=2, temperature=0.8, seed=7)
    choices = Choices()
    marks = [""]
    async with aiohttp.ClientSession() as http:
        async with http.post(f"{cluster.url}/v1/completions", json=request, headers=RESUME) as answer:
            choices.headers = dict(answer.headers)
            line = "-"
            while line or min(len(choices.ids[0]), len(choices.ids[1])) < 20:  # a block ends with an empty line
                line = (await answer.content.readline()).decode().rstrip("\n")
                choices.line(line, 2)
                marks.append(line[4:] if line.startswith("id: ") else marks[-1])
            answer.close()
        assert "no-takeover" not in choices.headers["x-infctl-recovery"]
        url = f"{cluster.url}/v1/streams/{choices.headers['x-infctl-request-id']}"
        async with http.get(url, headers={"last-event-id": marks[-1]}) as answer:
            async for raw in answer.content:
                choices.line(raw.decode().rstrip("\n"), 2)
        async with http.get(url + "?stream=false") as answer:
            whole = (await answer.json())["choices"]
    assert choices.broken == [] and choices.done and len(choices.response_ids) == 1
    assert [choices.ids[n] for n in (0, 1)] == [choice["token_ids"] for choice in whole]
    assert [choices.text[n] for n in (0, 1)] == [choice["text"] for choice in whole]


async def find_record(cluster: Cluster, stream: str, **fields: object) -> object:
    record = await cluster.stream(stream)
    return record if record and all(getattr(record, k) == v for k, v in fields.items()) else None
