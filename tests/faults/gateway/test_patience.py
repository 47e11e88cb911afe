"""The queue is as long as each key's clients wait. The engine serves four requests a second."""

import asyncio
import hashlib
import json
import math
from collections import Counter

import pytest

from tests.support.clients.impatient import offer
from tests.support.clients.stream_client import body, watch
from tests.support.clusters.one_replica import one_group, start_streams

pytestmark = [pytest.mark.faults, pytest.mark.simulated]

TOKENS = 10
CAPACITY = 4


def slow_group(folder, **settings):
    keys = [{"name": name, "sha256": hashlib.sha256(name.encode()).hexdigest()} for name in ("hasty", "patient")]
    (folder / "keys.json").write_text(json.dumps({"keys": keys}))
    (folder / "keys.json").chmod(0o600)
    flags = ("--keys-file", str(folder / "keys.json"), "--anonymous")
    settings = {"maxRunning": 8, "maxQueued": 16384, "keep_alive": 15, "gateway_flags": flags} | settings
    return one_group(folder, "--sim-decode-seconds", "0.2", **settings)


def count(outcomes):
    return Counter(outcome.kind for outcome in outcomes)


@pytest.mark.parametrize(
    ("per_second", "stream"), [(12, False), (12, True), pytest.param(5, False, marks=pytest.mark.long)]
)
async def test_capacity_reaches_clients_that_hang_up(tmp_path, per_second, stream):
    seconds = 60
    async with slow_group(tmp_path) as cluster:
        load = {"per_second": per_second, "count": per_second * seconds, "stream": stream}
        kinds = count(await offer(cluster.url, tokens=TOKENS, timeout=6, **load))
        assert kinds["served"] >= 0.7 * CAPACITY * seconds and set(kinds) == {"served", "hung up"}, kinds
        batch = await offer(cluster.url, per_second=math.inf, count=60, tokens=TOKENS, timeout=600)
        assert count(batch) == {"served": 60}


async def test_hang_ups_get_no_other_client_without_a_key_refused(tmp_path):
    async with slow_group(tmp_path) as cluster:
        hasty = asyncio.create_task(offer(cluster.url, per_second=6, count=180, tokens=TOKENS, timeout=6))
        await asyncio.sleep(20)  # the gateway has learned their timeout
        patient = await offer(cluster.url, per_second=2, count=16, tokens=TOKENS, timeout=600)
        assert count(patient) == {"served": 16} and count(await hasty)["hung up"] > 20
        assert max(outcome.seconds for outcome in patient) < 1.1 * 6 + 2 + 2, "the timeout, a free slot and the answer"


async def test_hang_ups_cost_a_client_with_a_slightly_longer_timeout_no_answer(tmp_path):
    async with slow_group(tmp_path) as cluster:
        hasty, other = await asyncio.gather(
            offer(cluster.url, per_second=6, count=180, tokens=TOKENS, timeout=6),
            offer(cluster.url, per_second=2, count=60, tokens=TOKENS, timeout=9),
        )
    assert count(other) == {"served": 60} and count(hasty)["hung up"] > 20


async def test_impatience_costs_another_key_nothing(tmp_path):
    async with slow_group(tmp_path) as cluster:
        hasty, patient = await asyncio.gather(
            offer(cluster.url, per_second=12, count=480, tokens=TOKENS, timeout=6, key="hasty"),
            offer(cluster.url, per_second=4, count=160, tokens=TOKENS, timeout=600, key="patient"),
        )
    assert count(patient) == {"served": 160}
    assert count(hasty)["served"] >= 0.6 * CAPACITY / 2 * 40, count(hasty)


async def test_hang_ups_behind_a_batch_job_of_the_same_key_do_not_end_it(tmp_path):
    async with slow_group(tmp_path) as cluster:
        batch = asyncio.create_task(offer(cluster.url, per_second=math.inf, count=150, tokens=TOKENS, timeout=600))
        hasty = await offer(cluster.url, per_second=2, count=40, tokens=TOKENS, timeout=6)
        assert count(await batch) == {"served": 150} and count(hasty)["hung up"] >= 39


async def test_a_wait_in_a_moving_queue_is_no_lack_of_progress(tmp_path):
    async with slow_group(tmp_path, limits={"noProgressSeconds": 10}) as cluster:
        outcomes = await offer(cluster.url, per_second=math.inf, count=160, tokens=TOKENS, timeout=600)
        assert count(outcomes) == {"served": 160} and outcomes[-1].seconds > 30
        long_answers = await start_streams(cluster, 8, 200)
        behind = await offer(cluster.url, per_second=1, count=4, tokens=TOKENS, timeout=600)
        assert count(behind) == {"served": 4}
        await long_answers


async def test_waiting_prompts_are_bounded_by_memory(tmp_path):
    async with slow_group(tmp_path, admission={"maxWaitingMib": 1}, maxRunning=1) as cluster:
        running = await start_streams(cluster, 1, 50)
        answers = await asyncio.gather(*(watch(cluster.url, body([30] * 2048, 1)) for _ in range(40)))
        await running
    refused = [seen for seen in answers if not seen.done]
    assert 6 <= len(refused) <= 8  # 1 MiB holds 32 of them, and the engine's queue may take one
    assert all(seen.status == 503 and "admission.maxWaitingMib" in seen.error["message"] for seen in refused)
