"""Usage by key in the access log, the metrics and `infctl top`: each request counts once."""

import asyncio
import csv
import itertools
import json
import resource

import pytest
import pytest_asyncio

from infctl.ports.store import Delete
from infctl_daemon.gateway.telemetry.access_log import FLUSH_SECONDS
from infctl_daemon.gateway.telemetry.usage import STORED_POLL_SECONDS
from tests.faults.gateway.gateway_processes import is_routing, kill, wait_until_journalled
from tests.support.clients.stream_client import Seen, body, come_back, until, watch
from tests.support.clusters.api_keys import write_keys_file
from tests.support.fakes.scripted_engines import staged
from tests.support.monitoring.scrape import scrape
from tests.support.network.proxy import proxy_to

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module")]

PROMPT = [300, 301, 302]
CHAT = {"messages": [{"role": "user", "content": "secret prompt"}], "max_tokens": 4}
COMPLETION = {"prompt": PROMPT, "max_tokens": 4}
MANY_KEYS = [f"key{number}" for number in range(210)]
TOKENS = ("prompt_tokens", "cached_tokens", "output_tokens")
_rotations = itertools.count()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(tmp_path_factory):
    folder = tmp_path_factory.mktemp("usage")
    entries = [{"name": name, "key": f"secret-{name}"} for name in ("amy", "marker", *MANY_KEYS)]
    limited = {"name": "bob", "key": "secret-bob", "requestsPerMinute": 2}
    expired = {"name": "old", "key": "secret-old", "expires": "2020-01-01"}
    file = write_keys_file(folder, *entries, limited, expired)
    async with staged(folder, f"keysFile: {file}\nanonymous: true\naccessLog: {folder}/access.log\n") as stage:
        yield stage


def auth(name):
    return {"x-api-key": f"secret-{name}"}


async def read_log(stage, *fields):
    """Return these fields of the lines since the last call, and rotate the log."""
    path = stage.cluster.folder / "access.log"

    async def is_idle():
        if await stage.cluster.get(stage.cluster.admin + "/v1/streams"):
            return False
        return not (await stage.cluster.get(stage.cluster.admin + "/v1/status"))["journal"]["lag"]

    await until(is_idle, 30, "all streams have ended, and their records are written")
    await asyncio.sleep(2 * STORED_POLL_SECONDS)
    await stage.post("/generate", b"", **auth("marker"))
    await until(lambda: path.exists() and "marker" in path.read_text(), 30, "the log is written")
    text = path.rename(path.with_suffix(f".{next(_rotations)}")).read_text()
    assert "secret" not in text
    return [tuple(json.loads(line)[field] for field in fields) for line in text.splitlines()[:-1]]


async def top_keys(stage):
    _, out, _ = await stage.cluster.cli("top", "keys", "--no-headers")
    return [line.split() for line in out.splitlines()]


async def start_stream(url, **headers):
    response = Seen()
    task = asyncio.create_task(watch(url, body(PROMPT, 10), response, headers=headers))
    await until(lambda: len(response.ids) == 2, 30, "two tokens")
    return response, task


async def test_usage_of_every_api(stage):
    engine = await stage.add()
    engine.meta = {"cached_tokens": 2}
    _, chat = await stage.post("/v1/chat/completions", CHAT | {"n": 3}, **auth("amy"))
    await stage.post("/v1/messages", CHAT, **auth("amy"))
    await stage.post("/v1/completions", COMPLETION | {"prompt": [PROMPT] * 2, "n": 2}, **auth("amy"))
    await stage.post("/generate", {"input_ids": PROMPT, "sampling_params": {"max_new_tokens": 4}}, **auth("amy"))
    background = {"input": CHAT["messages"], "max_output_tokens": 16, "background": True}
    await stage.post("/v1/responses", background, **auth("amy"))
    prompt = chat["usage"]["prompt_tokens"]
    assert await read_log(stage, "api", *TOKENS) == [
        ("chat", prompt, 2, 12),
        ("messages", prompt, 2, 4),
        ("completion", 6, 4, 16),
        ("generate", 3, 2, 4),
        ("responses", prompt, 2, 16),
    ]
    totals = [3 * prompt + 9, 12, 52]
    samples = await scrape(stage.cluster.admin)
    assert samples["infctl_gateway_key_requests_total", "amy", "tiny", "completed"] == 5
    assert [samples[f"infctl_gateway_key_{name}_total", "amy", "tiny"] for name in TOKENS] == totals

    async def is_in_top():
        return ["amy", "tiny", "0", "5", "0", "0", *map(str, totals)] in await top_keys(stage)

    await until(is_in_top, 30, "top shows the key", every=1.0)

    async def is_in_usage():
        _, out, _ = await stage.cluster.cli("usage", "-o", "csv")
        rows = [row for row in csv.DictReader(out.splitlines()) if row["key"] == "amy"]
        fields = ("model", "requests", "running", "promptTokens", "cachedTokens", "outputTokens")
        return [[row[field] for field in fields] for row in rows] == [["tiny", "5", "0", *map(str, totals)]]

    await until(is_in_usage, 30, "usage shows the key", every=1.0)


async def test_refusals_count_no_tokens(stage):
    engine = await stage.add()
    engine.refuses = True
    for key, model in (("bob", "tiny"), ("bob", "secret"), ("bob", "tiny"), ("old", "tiny")):
        await stage.post("/v1/completions", COMPLETION | {"model": model}, **auth(key))
    assert await read_log(stage, "key", "model", "outcome", "error", "prompt_tokens") == [
        ("bob", "tiny", "refused", "invalid_request", 0),
        ("bob", "", "refused", "model_not_found", 0),
        ("bob", "", "refused", "rate_limited", 0),
        ("", "", "refused", "key_expired", 0),
    ]


async def test_retry_on_another_revision_counts_once(stage):
    engines = [await stage.add(revision=revision) for revision in "rs"]
    for engine in engines:
        engine.full = True
    await stage.post("/v1/completions", COMPLETION)
    assert all(engine.generated for engine in engines)
    assert await read_log(stage, "error") == [("overloaded",)]


async def test_idempotent_repeat_counts_once(stage):
    await stage.add()
    for _ in range(2):
        await stage.post("/v1/completions", COMPLETION, **{"idempotency-key": "secret"})
    assert await read_log(stage, "outcome") == [("completed",)]


async def test_cancel_counts_tokens_so_far(stage):
    (await stage.add()).hold(after=2)
    _, task = await start_stream(stage.cluster.url)
    task.cancel()
    assert await read_log(stage, "outcome", *TOKENS) == [("cancelled", 3, 0, 2)]


async def test_migration_and_resume_count_once(stage):
    first = await stage.add()
    first.hold(after=2)
    response, task = await start_stream(stage.cluster.url, **{"x-infctl-resume": "on"})
    await stage.add()
    task.cancel()
    await stage.kill(first)
    assert (await come_back(stage.cluster.url, response)).finish == "length"
    assert await read_log(stage, "outcome", "migrations", *TOKENS) == [("completed", 1, 3, 0, 10)]


async def test_takeover_counts_once(stage):
    engine = await stage.add()
    engine.meta = {"cached_tokens": 2}
    url, _ = await stage.cluster.spawn_gateway("gw2", "gw2", stage.command)

    async def is_ready():
        async with stage.http.get(url + "/ready") as reply:
            return reply.ok

    await until(is_ready, 30, "the second gateway is ready")
    engine.hold(after=2)
    response, task = await start_stream(url, **{"x-infctl-resume": "on"})
    process = stage.cluster.processes["gw2"]
    process.terminate()
    await task
    await until(lambda: process.poll() is not None, 30, "the second gateway has exited")
    engine.flowing.set()
    assert (await come_back(stage.cluster.url, response)).finish == "length"
    lines = await read_log(stage, "gateway_id", "request_id", "api", "outcome", *TOKENS)
    assert lines == [("gw1", response.stream, "completion", "completed", 3, 2, 10)]


async def test_request_that_ends_at_two_gateways_counts_once(stage):
    """The first gateway finishes it without etcd, so the second takes it over and finishes it too."""
    cluster = stage.cluster
    engine = await stage.add()
    engine.hold(after=2)
    async with proxy_to(cluster.etcd.endpoint) as link:
        url, admin = await cluster.spawn_gateway("gw3", "gw3", [*stage.command, "--endpoints", link.endpoint])
        await until(lambda: is_routing(cluster, admin), 30, "the second gateway is ready")
        response, task = await start_stream(url, **{"x-infctl-resume": "on"})
        await wait_until_journalled(cluster, "gw3")
        link.cut()
        engine.flowing.set()
        assert (await task).finish == "length"
        await asyncio.sleep(2 * FLUSH_SECONDS)
        kill(cluster, "gw3")
    assert (await come_back(cluster.url, Seen(headers=response.headers))).finish == "length"
    assert await read_log(stage, "gateway_id", "output_tokens") == [("gw1", 10)]


async def test_ended_request_whose_tokens_are_generated_again_counts_once(stage):
    cluster = stage.cluster
    engine = await stage.add()
    url, admin = await cluster.spawn_gateway("gw4", "gw4", stage.command)
    await until(lambda: is_routing(cluster, admin), 30, "the second gateway is ready")
    response = await watch(url, body(PROMPT, 10), headers={"x-infctl-resume": "on"})
    cluster.processes["gw4"].terminate()
    await until(lambda: cluster.processes["gw4"].poll() is not None, 30, "the second gateway has exited")
    await cluster.store.txn([], [Delete(cluster.keys.request_tokens(response.stream), prefix=True)])
    assert (await come_back(cluster.url, Seen(headers=response.headers))).finish == "length"
    assert len(engine.generated) == 2
    assert await read_log(stage, "gateway_id", "output_tokens") == [("gw4", 10)]


async def test_labels_and_top_rows_are_bounded(stage):
    await stage.add()
    before = await scrape(stage.cluster.admin)
    for key in MANY_KEYS:
        await stage.post("/v1/completions", COMPLETION, **auth(key))
    assert await read_log(stage, "key") == [(key,) for key in MANY_KEYS]
    samples = await scrape(stage.cluster.admin)
    series = [labels for labels in samples if labels[0] == "infctl_gateway_key_output_tokens_total"]
    assert sum("_other" not in labels for labels in series) == 200
    assert sum(samples[labels] - before.get(labels, 0) for labels in series) == 4 * len(MANY_KEYS)

    async def is_bounded():
        names = [row[0] for row in await top_keys(stage)]
        return "_other" in names and len(names) - names.count("_other") == 50

    await until(is_bounded, 30, "top sums the lightest keys", every=1.0)


async def test_full_disk_drops_lines_and_recovers(stage):
    async def count_dropped():
        return (await scrape(stage.cluster.admin))[("infctl_gateway_access_log_dropped_lines_total",)]

    await stage.add()
    path = stage.cluster.folder / "access.log"
    size = 64 << 20  # above that of the gateway's other files
    with path.open("wb") as file:
        file.truncate(size)
    pid = stage.cluster.processes["gateway"].pid
    limits = resource.prlimit(pid, resource.RLIMIT_FSIZE)
    resource.prlimit(pid, resource.RLIMIT_FSIZE, (size + 5, limits[1]))
    assert (await stage.post("/v1/completions", COMPLETION))[0] == 200
    assert await until(count_dropped, 30, "the line is dropped") == 1

    async def is_reported():
        return f"cannot write its access log {path}" in (await stage.cluster.cli("doctor"))[1]

    await until(is_reported, 30, "doctor reports the log", every=1.0)
    resource.prlimit(pid, resource.RLIMIT_FSIZE, limits)
    await stage.post("/v1/completions", COMPLETION)
    await until(lambda: path.stat().st_size > size + 6, 30, "the log is written again")
    cut_line, whole_line = path.read_bytes()[size:].splitlines()
    path.unlink()
    assert len(cut_line) == 5
    assert json.loads(whole_line)["outcome"] == "completed"
    assert "access_log.failed" in stage.cluster.log("gateway")


async def test_history_waits_out_a_full_disk(stage):
    await stage.add()
    pid = stage.cluster.processes["gateway"].pid
    limits = resource.prlimit(pid, resource.RLIMIT_FSIZE)
    resource.prlimit(pid, resource.RLIMIT_FSIZE, (1, limits[1]))
    status, answer = await stage.post("/v1/completions", COMPLETION)
    assert status == 200

    async def is_reported():
        return "cannot write its request history" in (await stage.cluster.cli("doctor"))[1]

    async def is_remembered():
        return answer["id"].removeprefix("cmpl-") in (await stage.cluster.cli("streams", "ls", "--since", "5m"))[1]

    await until(is_reported, 30, "doctor reports the history", every=1.0)
    code, _, error = await stage.cluster.cli("usage")
    assert code == 7 and "gateway/gw1 is missing: it cannot write now" in error
    resource.prlimit(pid, resource.RLIMIT_FSIZE, limits)
    await until(is_remembered, 30, "the request is written", every=1.0)
