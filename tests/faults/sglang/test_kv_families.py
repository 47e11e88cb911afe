"""What a crash and a move cost on real SGLang, for each kind of cache: full attention, windows and recurrent state."""

import asyncio
import contextlib
import json
import re
import subprocess
from collections import Counter
from pathlib import Path

import pytest

from infctl.client.local.plan import Engine, Layout, profile
from infctl.store.records.kv_store import folder_of
from infctl_engine.kv_sweep import Order, sweep
from infctl_engine.kv_tier import COUNTS
from infctl_engine.slices import MAX_PREFILL
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import running
from tests.support.clusters.conversations import NO_KV_EVENTS
from tests.support.clusters.kv_store import pool_with_store, prompt_of, to_engine
from tests.support.clusters.lenient_timers import lenient_timers
from tests.support.clusters.stream_intents import migrate_stream
from tests.support.engines.real_engine import SGLANG_MODEL, SGLANG_PYTHON, fast_start, need_sglang_1
from tests.support.engines.sglang_site.fault_hooks import FAMILY, UNPADDED

pytestmark = [pytest.mark.faults, pytest.mark.sglang, pytest.mark.timeout(1800)]

ARCHITECTURES = {"llama": "llama", "gemma3": "gemma3_causal", "lfm2": "lfm2"}
FLAGS = ("--max-mamba-cache-size", "64", "--chunked-prefill-size", "512")
SMALL_BUFFER = ("--hicache-ratio", "0.15")  # 3,000 tokens, as on a host that is short of memory
HOST_TIER = ("--enable-hierarchical-cache",)
PROMPT_TOKENS = 650
KILL_AT = 1500  # after several checkpoints, and in a context so long that they come after each sixteenth of it
OUTPUT_TOKENS = 2100
MOVED_TOKENS = 400  # too few for a checkpoint; a move ends within about 50


@contextlib.asynccontextmanager
async def serve_family(folder, family, pool, *flags):
    need_sglang_1()
    model = SGLANG_MODEL
    env = fast_start(architecture=ARCHITECTURES[family]) | {UNPADDED: "1", "SGLANG_MAMBA_CONV_DTYPE": "float32"}
    if family != "llama":
        model = folder / family
        script = Path(__file__).parents[2] / "support/engines/tiny_families.py"
        await asyncio.to_thread(subprocess.check_call, [SGLANG_PYTHON, "-P", script, family, SGLANG_MODEL, model])
        env[FAMILY] = family
    engine = profile(Engine.SGLANG, Layout(folder), model=str(model))
    spec = {"engine": "sglang", "python": engine.python, "modelPath": str(model), "maxRunning": 4, "tp": 1}
    spec["contextLength"] = 4000
    spec |= {"health": {"warmup": False}, "restart": {"firstDelaySeconds": 500, "maxDelaySeconds": 500}}
    async with running(folder, (), **lenient_timers(folder)) as cluster:
        for core, group in enumerate("ab"):
            own_env = engine.env | env | {"SGLANG_CPU_OMP_THREADS_BIND": str(core)}
            await cluster.apply_groups([group], sim=(*engine.args, *FLAGS, *flags), env=own_env, pool=pool, **spec)
        await cluster.ready("a", "b", timeout=900)
        yield cluster


async def count_prefilled(cluster, group):
    (load,) = (await (await to_engine(cluster, group, "/v1/loads", method="GET")).json())["loads"]
    return load["total_prefill_uncached_tokens"]


async def read_counts(cluster, group):
    """Return the tokens that its engine has `written` to the store and `reused` from there."""
    folder = Path((await cluster.tree(group))[0].environ()["TMPDIR"], COUNTS)
    return sum((Counter(json.loads(file.read_text())) for file in folder.glob("*.json")), Counter())


async def check_move(cluster):
    before = await count_prefilled(cluster, "b")
    seen = Seen()
    request = body(prompt_of("move", 2000), MOVED_TOKENS)
    stream = asyncio.create_task(watch(cluster.url, request, seen, group="a", timeout=600))
    await until(lambda: seen.ids, 300, "the answer begins")
    await migrate_stream(cluster.store, cluster.keys, seen.stream, to="b")
    await stream
    assert (len(seen.ids), seen.broken) == (MOVED_TOKENS, [])
    context = seen.recomputed
    (log,) = (cluster.folder / "node/logs").glob("b-*.log")
    found = max(map(int, re.findall(r"#cached-token: (\d+)", log.read_text())))
    computed = await count_prefilled(cluster, "b") - before
    print(f"the move found {found} of {context} tokens, and computed {computed}")
    assert found >= 0.9 * context > 0 and computed <= 1.1 * context


async def check_gap_is_filled(cluster, path):
    """The store is away during the first turn of a conversation."""
    prompt = prompt_of("gap", 1300)
    before = await read_counts(cluster, "a")
    away = path.rename(path.with_name("away"))
    await watch(cluster.url, body(prompt[:300], 1), group="a")

    async def has_failed():
        return (await read_counts(cluster, "a"))["unavailable"] > before["unavailable"]

    await until(has_failed, 60, "the write fails")
    away.rename(path)
    for end in (600, 900, 1200):
        await watch(cluster.url, body(prompt[:end], 1), group="a")
    await wait_until_written(cluster, before["written"] + 1152)
    assert (await watch(cluster.url, body(prompt, 1), group="b")).cached >= 900


async def check_deleted_prefix_is_stored_again(cluster, path):
    """The store is emptied between two turns, while the engine keeps the conversation cached."""
    prompt = prompt_of("deleted", 1000)
    await store_prompt(cluster, prompt[:320])  # whole pages of any size, so that no write is under way in the sweep
    sweep(Order(str(folder_of(str(path), "default", "tiny")), clean=True, drop=["*"]))
    before = (await read_counts(cluster, "a"))["written"]
    for end in (450, 600, 750, 900):
        await watch(cluster.url, body(prompt[:end], 1), group="a")
    await wait_until_written(cluster, before + 896)
    assert (await watch(cluster.url, body(prompt, 1), group="b")).cached >= 750


async def wait_until_written(cluster, tokens):
    async def is_written():
        return (await read_counts(cluster, "a"))["written"] >= tokens

    await until(is_written, 60, f"{tokens} tokens are stored")


async def store_prompt(cluster, prompt):
    before = (await read_counts(cluster, "a"))["written"]
    await watch(cluster.url, body(prompt, 1), group="a")
    await wait_until_written(cluster, before + len(prompt) - len(prompt) % 64)


async def check_slices_load_more_than_the_buffer_holds(cluster):
    await store_prompt(cluster, prompt := prompt_of("long", 3900))
    sampling = {"max_new_tokens": 1, "custom_params": {MAX_PREFILL: 64}}
    request = {"input_ids": prompt, "sampling_params": sampling, "cache_salt": (await cluster.endpoint("b")).cache_salt}
    found = []
    for _ in range(2):
        answer = await (await to_engine(cluster, "b", "/generate", request)).json()
        found.append(answer["meta_info"]["cached_tokens"])
    print(f"two slices found {found} of {len(prompt)} tokens")
    assert 2000 < found[0] < 3000 and found[1] > 3500


async def check_crash(cluster):
    request = body(prompt_of("crash", PROMPT_TOKENS), OUTPUT_TOKENS)
    written_before = (await read_counts(cluster, "a"))["written"]
    reused_before = (await read_counts(cluster, "b"))["reused"]
    uninterrupted = asyncio.create_task(watch(cluster.url, request | {"cache_salt": "b"}, group="b", timeout=900))
    seen = Seen()
    processes = await cluster.tree("a")
    stream = asyncio.create_task(watch(cluster.url, request, seen, group="a", timeout=900))
    await until(lambda: len(seen.ids) >= KILL_AT, 600, "the answer is long")

    async def has_caught_up():  # on a busy machine, checkpoints use up their share of the time
        written = (await read_counts(cluster, "a"))["written"] - written_before
        return written >= 0.88 * (PROMPT_TOKENS + len(seen.ids))

    await until(has_caught_up, 60, "the output is stored")
    for process in processes:
        process.kill()
    await stream
    assert (seen.ids, seen.broken) == ((await uninterrupted).ids, [])
    loaded = (await read_counts(cluster, "b"))["reused"] - reused_before
    print(
        f"after the crash {loaded} of {seen.recomputed} tokens were loaded; {len(set(seen.ids[KILL_AT:]))} ids differ"
    )
    assert loaded >= 0.85 * seen.recomputed > 0


@pytest.mark.parametrize(
    ("family", "page_size", "flags", "checks"),
    [
        pytest.param("lfm2", 1, SMALL_BUFFER, [check_move, check_crash], id="lfm2"),
        pytest.param(
            "gemma3", 64, SMALL_BUFFER, [check_move, check_slices_load_more_than_the_buffer_holds], id="gemma3-move"
        ),
        pytest.param("gemma3", 64, (), [check_crash], id="gemma3-crash", marks=pytest.mark.long),
        pytest.param("llama", 64, HOST_TIER, [check_move, check_crash], id="llama", marks=pytest.mark.long),
    ],
)
async def test_crash_and_move_find_the_context(tmp_path, family, page_size, flags, checks):
    (path := tmp_path / "kv").mkdir()
    async with serve_family(tmp_path, family, pool_with_store(path), *flags) as cluster:
        assert (await (await to_engine(cluster, "a", "/server_info", method="GET")).json())["page_size"] == page_size
        await check_gap_is_filled(cluster, path)
        await check_deleted_prefix_is_stored_again(cluster, path)
        for check in checks:
            await check(cluster)


@pytest.mark.long
async def test_steps_and_move_find_recurrent_state_without_store(tmp_path):
    async with serve_family(tmp_path, "lfm2", {}) as cluster:
        prompt = prompt_of("steps", 1300)
        steps = [await watch(cluster.url, body(prompt[:end], 20), group="a") for end in (1100, 1200, 1300)]
        assert [step.cached for step in steps[1:]] == [1100, 1200]  # although no prompt has the answer before it
        await check_move(cluster)


@pytest.mark.long
async def test_move_finds_a_context_that_the_gateway_did_not_know(tmp_path):
    little_memory = ("--hicache-host-memory-fraction", "0.0001")
    async with serve_family(tmp_path, "llama", {}, *NO_KV_EVENTS, *HOST_TIER, *little_memory) as cluster:
        (log,) = (cluster.folder / "node/logs").glob("b-*.log")
        host_tokens = int(re.search(r"KV host pool: (\d+) tokens", log.read_text())[1])
        endpoint = await cluster.endpoint("b")
        print(f"the host tier has {host_tokens} tokens, and the endpoint {endpoint.cache_tokens}")
        assert endpoint.cache_tokens == pytest.approx(max(host_tokens, endpoint.kv_tokens), rel=0.01)
        prompt = prompt_of("known", 3000)
        sampling = {"temperature": 0, "max_new_tokens": 1}
        await to_engine(cluster, "b", "/generate", {"input_ids": prompt, "sampling_params": sampling})
        logged = len(log.read_text())
        request = body(prompt, 400)
        seen = Seen()
        stream = asyncio.create_task(watch(cluster.url, request, seen, group="a", timeout=600))
        await until(lambda: seen.ids, 300, "the answer begins")
        await migrate_stream(cluster.store, cluster.keys, seen.stream, to="b")
        await stream
        found = [int(count) for count in re.findall(r"#cached-token: (\d+)", log.read_text()[logged:])]
        print(f"the slices and the switch found {found} tokens")
        assert seen.recomputed and sum(0 < count < 0.95 * len(prompt) for count in found) == 1
        assert (seen.ids, seen.broken) == ((await watch(cluster.url, request, group="a", timeout=600)).ids, [])
