"""A stream moves only once its target is prepared, and the target's own streams keep getting tokens (ADR 27).

The tests count tokens and prefill. `bench/recovery/moves.py` measures the pauses.
"""

import asyncio
import time

import httpx
import pytest
import pytest_asyncio

from infctl.store.records.gateways import GatewayRecord
from tests.support.clients.stream_client import body, until, watch
from tests.support.clusters.moves import ENDLESS, PROMPT, RATE, SIM, STOPPED, count_moves, flowing, moving, new_prompt
from tests.support.clusters.stream_intents import migrate_stream
from tests.support.inputs.images import image, picture, text, user

pytestmark = [
    pytest.mark.faults,
    pytest.mark.simulated,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(240),
]
STAYS_DOWN = {"firstDelaySeconds": 300, "maxDelaySeconds": 300}
KINDS = {
    "grammar and seed": {"regex": "[a-z ]+", "temperature": 1.0, "seed": 7},
    "adapter and salt": {"lora_path": "sql", "cache_salt": "tenant"},
}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(tmp_path_factory):
    args = ("--enable-lora", "--lora-paths", "sql=/adapters/sql", "--attn-dp-size=2")
    async with moving(tmp_path_factory.mktemp("moves"), *args, tp=2) as moves:
        yield moves


@pytest_asyncio.fixture(loop_scope="module")
async def moves(shared):
    yield shared
    await shared.reset()


async def check_prepared_move(moves, stream_id, prefill_group, prompt_tokens=PROMPT):
    """The stream stays while its target does not answer, and the switch finds in the cache what the slices left."""
    before = await moves.prefilled(prefill_group)
    await moves.inject(prefill_group, "slow", factor=STOPPED)
    outcome = await moves.migrate(stream_id)

    async def read_preparing_record():
        record = await moves.cluster.stream(stream_id)
        return record.preparation and record

    record = await until(read_preparing_record, 60, "the move is being prepared")
    assert (record.state, record.group, record.preparation.group) == ("DECODING", "a", "b")
    await moves.inject(prefill_group, "clear")
    assert (await outcome()).outcome == "migrated"
    record = await moves.cluster.stream(stream_id)
    assert (record.group, record.migrations, record.preparation) == ("b", 0, None)
    assert prompt_tokens <= await moves.prefilled(prefill_group) - before < 1.2 * prompt_tokens + record.committed


@pytest.mark.parametrize("kind", KINDS)
async def test_the_source_keeps_the_stream_until_the_target_has_its_context(moves, kind):
    seen = await moves.start("a", new_prompt(), **KINDS[kind])
    await check_prepared_move(moves, seen.stream, "b")
    await moves.check_answers("a", seen)


async def test_a_chat_with_images_is_prepared(moves):
    parts = [part for seed in range(4) for part in (text("the lease " * 60), image(picture(seed, (560, 560), "JPEG")))]
    chat = {"model": "tiny", "messages": [user(*parts)], "max_tokens": ENDLESS, "ignore_eos": True, "stream": True}
    async with (
        httpx.AsyncClient(base_url=moves.cluster.url, timeout=120, trust_env=False) as http,
        http.stream("POST", "/v1/chat/completions", json=chat, headers={"x-infctl-group": "a"}) as response,
    ):
        stream_id = response.headers["x-infctl-request-id"]

        async def read_decoding_record():
            record = await moves.cluster.stream(stream_id)
            return record and record.state == "DECODING" and record

        record = await until(read_decoding_record, 60, "the chat has begun")
        await check_prepared_move(moves, stream_id, "b", record.prompt_tokens)


async def test_a_source_that_wakes_first_keeps_its_stream(moves):
    seen = await moves.start("a", new_prompt())
    await moves.inject("b", "slow", factor=5)
    await moves.inject("a", "freeze")
    await moves.wait_for_recovery(preparing=1)
    await moves.inject("a", "thaw")
    await moves.wait_for_recovery(preparing=0)
    await moves.check_answers("b", seen)
    assert (count_moves(seen), (await moves.cluster.stream(seen.stream)).migrations) == (0, 0)


async def test_a_stream_leaves_a_lasting_stall(moves):
    seen = await moves.start("a", new_prompt())
    await moves.inject("a", "slow", factor=STOPPED)
    await until(lambda: count_moves(seen), 60, "the stream has moved")
    await moves.inject("a", "clear")
    await moves.check_answers("b", seen)


async def test_a_target_that_fails_slices_costs_the_stream_nothing(moves):
    seen = await moves.start("a", new_prompt())
    await moves.inject("b", "wire", do="http_500", count=1)
    outcome = await moves.migrate(seen.stream)
    assert ((await outcome()).outcome, count_moves(seen)) == ("failed", 0)
    await check_prepared_move(moves, seen.stream, "b")


@pytest.mark.parametrize("recovers", ["a", "b"])
async def test_a_stream_outlasts_a_stall_beside_a_failing_target(tmp_path, recovers):
    async with moving(tmp_path) as moves:
        seen = await moves.start("a", new_prompt())
        await moves.inject("b", "wire", do="http_500", count=1000)
        await moves.inject("a", "slow", factor=STOPPED)
        await asyncio.sleep(40)
        assert (seen.error, count_moves(seen)) == (None, 0)
        await moves.inject("b", "wire", do="http_500", count=0)
        await moves.inject(recovers, "clear")
        await moves.check_answers(recovers, seen)


@pytest.mark.parametrize("outage_seconds", [5, 70])
async def test_a_stalled_stream_moves_soon_after_its_target_is_repaired(tmp_path, outage_seconds):
    async with moving(tmp_path) as moves:
        seen = await moves.start("a", new_prompt())
        await moves.inject("b", "wire", do="http_500", count=1000)
        await moves.inject("a", "slow", factor=STOPPED)
        await asyncio.sleep(outage_seconds)
        await moves.inject("b", "clear")
        await until(lambda: count_moves(seen), 20, "the stream has moved")  # the longest pause and a prefill
        await moves.check_answers("b", seen)


async def test_a_stalled_stream_finds_the_one_target_that_works(tmp_path):
    async with moving(tmp_path, groups="abcde") as moves:
        seen = await moves.start("a", new_prompt())
        for _ in range(2):  # so that routing prefers the failing workers, which are idle
            await moves.start("e", new_prompt())
        for group in "bcd":
            await moves.inject(group, "wire", do="http_500", count=1000)
        await moves.inject("a", "slow", factor=STOPPED)
        await until(lambda: count_moves(seen), 10, "the stream has moved")
        await moves.check_answers("e", seen)


async def test_a_stream_that_may_have_crashed_a_target_pauses_for_a_minute(tmp_path):
    async with moving(tmp_path, groups="abc", restart=STAYS_DOWN) as moves:
        seen = await moves.start("a", new_prompt())
        for group in "bc":
            await moves.inject(group, "wire", do="http_500", count=1000)
        await moves.inject("a", "slow", factor=STOPPED)
        await asyncio.sleep(10)
        await moves.kill("b")
        await moves.inject("c", "clear")
        await asyncio.sleep(40)
        assert (seen.error, count_moves(seen)) == (None, 0)
        await moves.check_answers("c", seen)


async def test_a_drain_hands_over_in_time_and_an_undrain_calls_it_off(tmp_path):
    """The schedule alone would hand over after 15 s."""
    async with moving(tmp_path) as moves:
        await moves.inject("a", "slow", factor=0.05)
        seen = await moves.start("a", new_prompt(10 * RATE))
        await moves.inject("a", "clear")
        await moves.inject("b", "slow", factor=3)
        code, out, err = await moves.cluster.cli("drain", "group/a", "--deadline=60s", "--detach", "--yes")
        assert code == 0, out + err
        tokens_at_drain = len(seen.ids)
        await moves.wait_for_recovery(preparing=1)
        assert len(seen.ids) - tokens_at_drain < 12 / 0.02
        await moves.cluster.cli("undrain", "group/a")
        await moves.wait_for_recovery(preparing=0)
        await flowing(seen)
        assert count_moves(seen) == 0


@pytest.mark.parametrize("gateways", [1, 2])
async def test_survivors_keep_serving_and_compute_a_shared_prefix_once(tmp_path, gateways):
    async with moving(tmp_path, restart=STAYS_DOWN) as moves:
        cluster = moves.cluster
        urls = [cluster.url]
        if gateways == 2:
            url, admin = await cluster.spawn_gateway("gw2", "gw2")
            urls.append(url)

            async def knows_cluster():
                status = await cluster.get(f"{admin}/v1/status")
                return len(status["routable"]) == status["gateways"] == 2

            await until(knows_cluster, 60, "the second gateway is ready")
        prefixes = {url: new_prompt() for url in urls}  # gateways do not know each other's contexts
        await moves.inject("a", "slow", factor=0.2)
        starts = (moves.start("a", prefixes[url] + new_prompt(), url=url) for url in urls * (4 // gateways))
        streams = await asyncio.gather(*starts)
        bystander = await moves.start("b", new_prompt(8))
        before = await moves.prefilled("b")
        await moves.kill("a")
        await moves.wait_for_prefill("b", before + PROMPT)
        began = time.monotonic()
        long = asyncio.create_task(watch(cluster.url, body(new_prompt(), 1)))
        short = await watch(
            cluster.url,
            body(tokens=1),
        )
        assert short.done and not all(map(count_moves, streams)), "it did not wait for the replays"
        await moves.wait_for_prefill("b", before + 4.5 * PROMPT)
        assert sum(at > began for at in bystander.times) >= 3.5 * PROMPT / RATE, "a token for each second of prefill"
        assert gateways == 2 or not long.done(), "a long prompt follows the replays of its gateway"
        assert any(map(count_moves, streams)), "the first stream does not wait for the last"
        await until(lambda: all(map(count_moves, streams)), 60, "all streams have resumed")
        assert (await long).done
        needed = (len(prefixes) + len(streams) + 1) * PROMPT + sum(len(seen.ids) for seen in streams)
        assert await moves.prefilled("b") - before < needed + 0.5 * PROMPT
        await moves.check_answers("b", *streams)


async def test_without_a_prefix_cache_a_stall_must_outlast_the_queue(tmp_path):
    async with moving(tmp_path, "--disable-radix-cache") as moves:
        await moves.inject("a", "slow", factor=0.02)
        streams = await asyncio.gather(*(moves.start("a", new_prompt(8 * RATE)) for _ in range(3)))
        before = await moves.prefilled("b")
        await moves.inject("a", "slow", factor=STOPPED)
        await moves.wait_for_recovery(preparing=3)
        await moves.inject("a", "clear")
        await moves.wait_for_recovery(preparing=0)
        await flowing(*streams)
        assert not any(map(count_moves, streams)) and await moves.prefilled("b") - before < RATE / 10


async def test_a_stream_that_will_finish_sooner_stays(tmp_path):
    async with moving(tmp_path, "--sim-prefill-rate=100") as moves:
        for group in "ab":
            await moves.inject(group, "slow", factor=0.001)
        await watch(moves.cluster.url, body(new_prompt(), 1), group="b")  # so that the engine knows its rate
        await moves.inject("a", "hold", at=90)
        seen = await moves.start("a", new_prompt(5 * PROMPT), tokens=100)
        before = await moves.prefilled("b")
        command = asyncio.create_task(moves.cluster.cli("migrate", "group/a", "--yes", "-o", "json"))
        await moves.wait_for_recovery(preparing=1)
        await moves.inject("a", "clear")
        code, out, _ = await command
        assert code == 0 and "ended" in out
        assert (len(seen.ids), count_moves(seen), seen.recomputed) == (100, 0, 0)
        assert await moves.prefilled("b") - before < 256


async def test_a_move_holds_a_slot_and_waits_for_a_full_target(tmp_path):
    async with moving(tmp_path, maxRunning=1, pool={"budgets": {"recoveryTokens": 100}}) as moves:
        await moves.start("b", new_prompt(8))
        seen = await moves.start("a", new_prompt())
        outcome = await moves.migrate(seen.stream)
        await moves.wait_for_recovery(preparing=1, tokens_in_flight=0)
        newcomer = asyncio.create_task(watch(moves.cluster.url, body(tokens=1), group="b"))
        await flowing(seen)
        moves.tasks[0].cancel()
        assert (await outcome()).outcome == "migrated" and not newcomer.done()
        await moves.check_answers("a", seen)
        assert (await newcomer).done


async def test_a_move_waits_for_kv_memory_and_holds_up_no_request(tmp_path):
    async with moving(tmp_path, "--max-total-tokens=20000", restart=STAYS_DOWN) as moves:
        await moves.inject("a", "slow", factor=0.5)
        starts = (moves.start(group, new_prompt(11_000), tokens=8000) for group in "ba")
        _, seen = await asyncio.gather(*starts)

        async def has_polled_both():
            record = await moves.cluster.read_record(moves.cluster.keys.gateway("gw1"), GatewayRecord)
            return sum((load.kv_usage or 0) > 0.5 for load in record.launches.values()) == 2

        await until(has_polled_both, 60, "the gateway knows the memory in use")
        before = await moves.prefilled("b")
        outcome = await moves.migrate(seen.stream)
        await moves.wait_for_recovery(preparing=1)
        await flowing(seen)
        await moves.kill("a")
        await moves.wait_for_recovery(waiting=1)
        assert (await watch(moves.cluster.url, body(tokens=50), group="b")).done
        assert await moves.prefilled("b") - before < 256
        moves.tasks[0].cancel()
        assert (await outcome()).outcome == "migrated"


@pytest.mark.parametrize("to", ["", "b"])
async def test_a_stalled_stream_takes_the_first_group_with_room(tmp_path, to):
    async with moving(tmp_path, groups="abc", maxRunning=1) as moves:
        for group in "bc":
            await moves.start(group, new_prompt(8))
        seen = await moves.start("a", new_prompt(1000))
        await migrate_stream(moves.cluster.store, moves.cluster.keys, seen.stream, to=to)

        async def read_preparation():
            return (await moves.cluster.stream(seen.stream)).preparation

        target = (await until(read_preparation, 60, "it waits for a full group")).group
        await moves.inject("a", "slow", factor=STOPPED)
        moves.tasks["cb".index(target)].cancel()
        await until(lambda: count_moves(seen), 60, "it has moved to the other group")
        assert seen.broken == []


async def test_a_pair_is_prepared_through_its_prefill_worker(tmp_path):
    async with moving(tmp_path, groups="p", role="prefill") as moves:
        await moves.cluster.apply_groups("a", tp=1, sim=SIM)
        await moves.cluster.apply_groups("b", tp=1, sim=SIM, role="decode")
        await moves.cluster.ready("a", "b")
        seen = await moves.start("a", new_prompt())
        await check_prepared_move(moves, seen.stream, "p")
        await flowing(seen)
        assert (count_moves(seen), seen.broken) == (1, [])


async def test_a_long_prompt_whose_slices_crash_engines_is_found(tmp_path):
    async with moving(tmp_path, "--sim-poison-token=79") as moves:
        request = body([79, *new_prompt()])
        for error_type in ("unavailable", "poison"):
            await moves.cluster.healthy("a", "b")
            assert (await watch(moves.cluster.url, request)).error["type"] == error_type
        assert len(await moves.cluster.faults()) == 2
