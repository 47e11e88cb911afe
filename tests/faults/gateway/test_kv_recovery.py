"""What a crash costs with a KV store, in virtual time. Contexts and prefill rates are a tenth of production's."""

import asyncio
import json
import os
from shutil import _ntuple_diskusage as DiskUsage

import pytest

from infctl.domain.model import KV_MEMORY_PATH
from infctl.domain.routing.moves.checkpoints import MAX_SAVED_SECONDS, TIME_SHARE
from infctl.store.records.kv_store import folder_of
from infctl_daemon.engine.sim.model import write_model
from infctl_engine.kv_setup import PAGE_TOKENS
from tests.simulation.scenario import SCALED_COSTS
from tests.simulation.system import files
from tests.support.clients.readapi import address
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import running
from tests.support.clusters.kv_store import STORED, blocks_in, flush, pool_with_store, prompt_of, to_engine
from tests.support.clusters.mass_crash import crash_under_contexts
from tests.support.monitoring.scrape import scrape

pytestmark = [pytest.mark.faults, pytest.mark.simulated]

COSTS = (*SCALED_COSTS, "--sim-steps-per-turn", "1")
TOKENS = 12_000
IN_MEMORY = {"kvStore": {"path": KV_MEMORY_PATH, "sizeMib": 0}}
NO_RESTART = {"restart": {"firstDelaySeconds": 500, "maxDelaySeconds": 500}}


async def recover(folder, store, *flags):
    folder.mkdir()
    return await crash_under_contexts(folder, 4, TOKENS, (*COSTS, *flags), store)


async def start(cluster, request, group, tokens=1):
    seen = Seen()
    stream = asyncio.create_task(watch(cluster.url, request, seen, group=group, timeout=1000))
    await until(lambda: len(seen.ids) >= tokens, 1000, "the answer has begun")
    return seen, stream


async def read_load(cluster, group):
    (load,) = (await (await to_engine(cluster, group, "/v1/loads", method="GET")).json())["loads"]
    return load


async def test_no_store_makes_a_pause_longer(tmp_path):
    without = await recover(tmp_path / "none", None)
    assert without.planned == pytest.approx(without.back, rel=0.25)
    stored = await recover(tmp_path / "store", {})
    assert max(stored.back, stored.planned) < without.back / 4 and stored.bystander_pause < 1
    buffered = await recover(tmp_path / "buffer", {}, "--sim-host-memory-bytes", "2e10")  # for under half a context
    assert buffered.back < without.back / 2 and buffered.bystander_pause < 1
    for name, store, flags in (
        ("partial", {"sizeMib": 11_000}, ()),
        ("empty", {"sizeMib": 1}, ()),
        ("slow", {}, ("--sim-store-read-rate", "1e9")),
    ):
        recovery = await recover(tmp_path / name, store, *flags)
        assert recovery.back < 1.1 * without.back and recovery.bystander_pause < 1, (name, recovery, without)


async def test_long_answer_is_loaded_after_a_crash(tmp_path):
    flags = ("--sim-decode-seconds", "0.02", "--sim-steps-per-turn", "8")
    async with running(tmp_path, tp=1, sim=flags, pool=pool_with_store(tmp_path), **NO_RESTART) as cluster:
        request = body(prompt_of("reasoning", 30), 2200)
        uninterrupted = asyncio.create_task(watch(cluster.url, request | {"cache_salt": "b"}, group="b"))
        seen, stream = await start(cluster, request, "a", tokens=2000)
        (await cluster.rank("a", 0)).kill()
        await stream
        assert (seen.ids, seen.broken) == ((await uninterrupted).ids, [])
        counts = await scrape(await address(cluster.store, cluster.keys))
        assert counts["infctl_node_kv_store_tokens_total", "tiny", "reused"] >= 0.85 * seen.recomputed > 0


async def test_checkpoints_take_little_of_a_slow_engine(tmp_path):
    """All its output would take 40 s to prefill again."""
    flags = ("--sim-prefill-rate", "400", "--sim-steps-per-turn", "8")
    async with running(tmp_path, "a", tp=1, sim=flags, pool=pool_with_store(tmp_path)) as cluster:
        before = await read_load(cluster, "a")
        answers = await asyncio.gather(*(watch(cluster.url, body([20 + number], 2000)) for number in range(8)))
        seconds = answers[0].times[-1] - answers[0].times[0]
        busy = ((await read_load(cluster, "a"))["total_prefill_busy_us"] - before["total_prefill_busy_us"]) / 1e6
        assert 1 < busy < MAX_SAVED_SECONDS + TIME_SHARE * seconds + 1


async def test_lost_stream_stays_on_the_host_that_has_its_kv_in_memory(tmp_path):
    write_model(tmp_path / "model", context=262_144)
    spec = {"tp": 1, "sim": COSTS, "pool": IN_MEMORY, **NO_RESTART}
    async with running(tmp_path, "ab", **spec) as cluster:
        cluster.start_other_daemon(2)
        await cluster.apply_groups("c", node="n2", **spec)
        await cluster.ready("c")
        long, long_stream = await start(cluster, body(prompt_of("long", TOKENS), 200), "a")
        short, short_stream = await start(cluster, body(prompt_of("short", 50), 200), "a")
        (await cluster.rank("a", 0)).kill()
        await asyncio.gather(long_stream, short_stream)
        await asyncio.sleep(1)
        assert [(await cluster.stream(seen.stream)).group for seen in (long, short)] == ["b", "c"]


async def test_store_in_memory_goes_with_its_pool(tmp_path):
    folder = folder_of(KV_MEMORY_PATH, "default", "tiny")
    async with running(tmp_path, "a", tp=1, pool=IN_MEMORY, restart={"firstDelaySeconds": 30}) as cluster:
        await asyncio.sleep(1)
        await watch(cluster.url, body(prompt_of("kept"), 4))
        (before,) = await cluster.ready("a")
        (await cluster.rank("a", 0)).kill()
        await cluster.ready("a", above=before.generation)
        assert (await watch(cluster.url, body(prompt_of("kept"), 4))).cached
        code, out, err = await cluster.cli("delete", "group/a", "--force", "--confirm", "a")
        assert code == 0, out + err
        await until(lambda: not folder.exists(), 60, "the folder is removed")


async def read_kv_status(cluster):
    return json.loads((await cluster.cli("kv", "status", "-o", "json"))[1])["items"][0]["status"]


@pytest.mark.parametrize("free_share", [0.06, 0])
async def test_store_in_memory_grows_back_but_not_while_an_engine_restarts(tmp_path, monkeypatch, free_share):
    async def limit_after_sweeps(free_bytes):
        """In MiB, which hides the few blocks that the store has."""
        monkeypatch.setattr(files, "_DISK", DiskUsage(total=2**42, used=0, free=8 * 2**30 + free_bytes))
        await asyncio.sleep(25)
        return (await read_kv_status(cluster))["contents"]["limit"] // 2**20

    little = int(free_share * 2**30)
    monkeypatch.setattr(files, "_DISK", DiskUsage(total=2**42, used=0, free=8 * 2**30 + little))
    async with running(tmp_path, "ab", tp=1, pool=IN_MEMORY, restart={"firstDelaySeconds": 30}) as cluster:
        assert await limit_after_sweeps(little) == little // 2**20
        assert "has hardly any room" in (await cluster.cli("doctor", "-o", "json"))[1]
        (before,) = await cluster.ready("a")
        (await cluster.rank("a", 0)).kill()
        assert await limit_after_sweeps(2**40) == little // 2**20
        await cluster.ready("a", above=before.generation)
        assert await limit_after_sweeps(2**40) == 1024
        assert not (await read_kv_status(cluster))["warning"]


async def test_host_memory_is_a_shared_buffer_unless_a_group_asks_for_a_tier(tmp_path):
    flags = ("--sim-host-memory-bytes", "1e7")  # the device's cache has 1.28e7
    own = {"a": ("--enable-hierarchical-cache",)}
    async with running(tmp_path, "ab", tp=1, sim=flags, own=own, pool=pool_with_store(tmp_path)) as cluster:
        a, b = [await (await to_engine(cluster, group, "/server_info", method="GET")).json() for group in "ab"]
        assert (a["hicache_host_memory_mode"], b["hicache_host_memory_mode"]) == ("cache", "buffer_only")
        assert b["internal_states"][0]["hicache_ratio"] == pytest.approx(0.1 / 1.28)
        await asyncio.sleep(5)
        assert "the host tier of group/a is smaller" in (await read_kv_status(cluster))["warning"]


async def test_folder_outlives_the_groups_and_goes_with_its_pool(tmp_path):
    (path := tmp_path / "kv").mkdir()
    folder = folder_of(str(path), "default", "tiny")
    async with running(tmp_path, "a", tp=1, pool=pool_with_store(path)) as cluster:
        await asyncio.sleep(1)
        await watch(cluster.url, body(prompt_of("kept"), 4))
        await until(lambda: blocks_in(path), 60, "the prompt is stored")
        (folder / "theirs").mkdir()
        assert (await cluster.cli("delete", "group/a", "--force", "--confirm", "a"))[0] == 0
        await asyncio.sleep(30)
        assert len(blocks_in(path)) >= STORED // PAGE_TOKENS
        await cluster.apply_groups((), tp=1, sim=(), pool=pool_with_store(path, maxAgeSeconds=60))
        for block in blocks_in(path):
            os.utime(block, (0, 0))
        await until(lambda: not blocks_in(path), 100, "old blocks expire", every=1)
        await cluster.apply_groups("a", tp=1, sim=(), pool=pool_with_store(path))
        await cluster.ready("a")
        await watch(cluster.url, body(prompt_of("deleted"), 4))
        await until(lambda: blocks_in(path), 60, "the prompt is stored")
        assert (await cluster.cli("delete", "group/a", "--force", "--confirm", "a"))[0] == 0
        assert (await cluster.cli("delete", "pool/tiny", "--force", "--confirm", "tiny"))[0] == 0
        await until(lambda: list(folder.iterdir()) == [folder / "theirs"], 60, "only what is not infctl's is left")


async def test_store_is_not_blamed_for_starts_that_fail_without_it_too(tmp_path):
    """The third start goes without the store. The sixth must not."""
    broken = tmp_path / "broken"
    async with running(tmp_path, "a", tp=1, sim=("--sim-fail-start-if", str(broken)), pool=IN_MEMORY) as cluster:
        await asyncio.sleep(1)
        await watch(cluster.url, body(prompt_of("kept"), 4))
        broken.touch()
        (await cluster.rank("a", 0)).kill()

        async def has_kept_failing():
            return (await cluster.status("a")).failed_starts == 5

        await until(has_kept_failing, 200, "the starts have failed", every=0.5)
        broken.unlink()
        await cluster.ready("a")
        assert (await watch(cluster.url, body(prompt_of("kept"), 4))).cached == STORED


async def test_size_0_needs_the_path_of_memory(tmp_path):
    async with running(tmp_path, ()) as cluster:
        with pytest.raises(AssertionError, match="only a store in memory"):
            await cluster.apply_groups("a", tp=1, sim=(), pool=pool_with_store(tmp_path, sizeMib=0))


@pytest.mark.parametrize(("size_mib", "is_too_small"), [(6000, True), (20_000, False)])
async def test_doctor_warns_of_a_store_that_is_too_small(tmp_path, size_mib, is_too_small):
    write_model(tmp_path / "model", context=262_144)
    async with running(tmp_path, "a", tp=1, sim=COSTS, pool=pool_with_store(tmp_path, sizeMib=size_mib)) as cluster:
        started = [await start(cluster, body(prompt_of(number, TOKENS), 300), "a") for number in range(2)]
        await asyncio.sleep(5)
        _, out, _ = await cluster.cli("doctor", "-o", "json")
        assert ("but live contexts have 24," in json.dumps(json.loads(out))) == is_too_small
        await asyncio.gather(*(stream for _, stream in started))


async def test_engine_that_keeps_nothing_is_not_prepared(tmp_path):
    write_model(tmp_path / "model", context=262_144)
    async with running(tmp_path, tp=1, sim=COSTS, own={"b": ["--sim-keep-no-prefix"]}, **NO_RESTART) as cluster:
        started = [await start(cluster, body(prompt_of(number, 2 * TOKENS), 600), "a") for number in range(4)]
        (await cluster.rank("a", 0)).kill()
        await asyncio.gather(*(stream for _, stream in started))
        assert all(len(seen.ids) == 600 and not seen.broken for seen, _ in started)
        _, page, _ = await cluster.cli("describe", "group/b")
        assert "keeps no slices" in page
        before = await read_load(cluster, "b")
        _, bystander = await start(cluster, body(tokens=100), "b")
        await watch(cluster.url, body(prompt_of("cold", 2 * TOKENS), 1))
        await bystander
        computed = (await read_load(cluster, "b"))["total_prefill_uncached_tokens"]
        assert computed - before["total_prefill_uncached_tokens"] < 2 * TOKENS + 100


async def test_full_attention_rank_does_not_stop_the_checkpoints_of_another(tmp_path):
    flags = ("--attn-dp-size", "2", "--sim-decode-seconds", "0.02", "--sim-steps-per-turn", "8")
    async with running(tmp_path, "a", sim=flags, maxRunning=4, pool=pool_with_store(tmp_path)) as cluster:
        started = [await start(cluster, body(prompt_of(number, 30), 2200), "a") for number in range(3)]
        await until(lambda: len(started[0][0].ids) >= 2000, 100, "the answers are long")
        assert len(blocks_in(tmp_path)) * PAGE_TOKENS >= 0.85 * 2000
        await asyncio.gather(*(stream for _, stream in started))


async def test_attention_ranks_share_the_blocks_and_the_size_limit(tmp_path):
    write_model(tmp_path / "model", context=262_144)
    flags = (*COSTS, "--attn-dp-size", "2")
    async with running(tmp_path, "a", sim=flags, pool=pool_with_store(tmp_path, sizeMib=2000)) as cluster:
        await asyncio.sleep(1)
        await watch(cluster.url, body(prompt_of("shared"), 4))
        await flush(cluster, "a")
        _, on_first_rank = await start(cluster, body(tokens=20), "a")
        assert (await watch(cluster.url, body(prompt_of("shared"), 4))).cached == STORED
        await asyncio.gather(on_first_rank, *(watch(cluster.url, body(prompt_of(n, 4000), 4)) for n in range(4)))
        assert 1000 < sum(block.stat().st_size for block in blocks_in(tmp_path)) / 2**20 <= 2000
