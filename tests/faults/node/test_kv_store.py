"""A pool's shared KV store with simulated engines: replays, damage, the commands, the metrics and the fallbacks."""

import asyncio
import json
import stat
import sys
from pathlib import Path

import aiohttp
import psutil
import pytest
import pytest_asyncio

from infctl.adapters.free_port import free_ports
from infctl.domain.model import KV_MEMORY_PATH
from infctl.store.codec import encode
from infctl.store.records.cluster import PoolSpec
from infctl.store.records.kv_store import MANY_TOKENS, KvStore, folder_of
from infctl_engine.kv_blocks import NO_PARENT
from infctl_engine.kv_tier import COUNTS
from tests.support.clients.readapi import address
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import running
from tests.support.clusters.kv_store import (
    PAGES,
    STORED,
    blocks_in,
    check_running_prompt_is_evicted_last,
    damaged_blocks_are_misses,
    flip_a_byte,
    pool_with_store,
    prompt_of,
    published,
)
from tests.support.clusters.lenient_timers import lenient_timers
from tests.support.clusters.loopback_hosts import hosts_cluster
from tests.support.clusters.serve import Home, serving
from tests.support.monitoring.scrape import scrape

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(300)]

SIM = ("--sim-decode-seconds", "0.005", "--sim-load-seconds", "0.1", "--quantization", "fp8")
FAILING = f"""#!/bin/sh
case "$*" in *--enable-hierarchical-cache*) echo '$LAST_WORDS'; exit 1;; esac
exec {sys.executable} "$@"
"""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(tmp_path_factory):
    """Groups a and b share KV; c has an arrangement of its own."""
    folder = tmp_path_factory.mktemp("cluster")
    (port,) = free_ports(1)
    (path := folder / "kv").mkdir()
    arguments_by_group = {"a": ("--sim-admin-port", str(port)), "c": ("--disable-radix-cache",)}
    spec = {"pool": pool_with_store(path), "restart": {"firstDelaySeconds": 0.1}, **lenient_timers(folder)}
    async with running(folder, "abc", tp=1, sim=SIM, own=arguments_by_group, **spec) as cluster:
        await until(lambda: any(path.iterdir()), 60, "the pool's folder is created")
        yield cluster, path, f"http://127.0.0.1:{port}/fault"


async def inject_fault(url, **fault):
    async with aiohttp.ClientSession(raise_for_status=True) as http:
        await http.post(url, json=fault)


async def wait_for_count(cluster, name, label, minimum):
    url = await address(cluster.store, cluster.keys)

    async def is_reached():
        return (await scrape(url)).get((f"infctl_node_kv_store_{name}_total", "tiny", label), 0) >= minimum

    await until(is_reached, 60, f"{minimum} {name} are counted as {label}", every=0.2)


async def test_damaged_blocks_are_misses_and_are_counted(shared):
    cluster, path, _ = shared
    await damaged_blocks_are_misses(cluster, path, "a", "b")
    await wait_for_count(cluster, "rejected_blocks", "corrupt", 2)
    await wait_for_count(cluster, "tokens", "reused", (8 + 5 + 6) * 64)
    await wait_for_count(cluster, "tokens", "recomputed", (3 + 2) * 64)
    listing = await cluster.store.range(cluster.keys.pools.rpartition("pools")[0])
    assert not any(block.parent.name.encode() in kv.value for block in blocks_in(path) for kv in listing.kvs)


async def test_running_prompt_is_evicted_last(shared):
    cluster, path, _ = shared
    await check_running_prompt_is_evicted_last(cluster, path, "a")


async def test_verify_and_gc_delete_corrupt_block(shared):
    cluster, path, _ = shared
    _, chain = await published(cluster, path, "b", prompt_of("commands"))
    flip_a_byte(chain[0])
    code, out, _ = await cluster.cli("kv", "verify", "-o", "json")
    status = json.loads(out)["items"][0]["status"]
    assert (code, status["contents"]["corrupt"]) == (1, [str(chain[0])])
    assert status["groups"]["a"] == status["groups"]["b"] != status["groups"]["c"] is None
    assert any("--disable-radix-cache" in event.message for event in await cluster.events("launch.warning"))
    code, out, _ = await cluster.cli("kv", "gc", "tiny", "--verify")
    assert code == 0 and "1 corrupt" in out and [block.exists() for block in chain[:2]] == [False, True]
    assert (await cluster.cli("kv", "gc", "tiny", "--all"))[0] == 2 and blocks_in(path)
    assert (await cluster.cli("kv", "gc", "tiny", "--all", "--yes"))[0] == 0 and not blocks_in(path)


async def test_replay_reuses_blocks_and_orphan_is_swept(shared):
    cluster, path, faults = shared
    (first,) = await cluster.ready("a")
    request = body(prompt_of("replay"), 30)
    output = Seen()
    count = len(blocks_in(path))
    expected = await watch(cluster.url, request, group="c")
    await inject_fault(faults, kind="hold", at=10)
    stream = asyncio.create_task(watch(cluster.url, request, output, group="a"))
    await until(lambda: len(output.ids) == 10 and len(blocks_in(path)) == count + PAGES, 60, "the prompt is published")
    orphan = folder_of(str(path), "default", "tiny") / "staging" / f"{first.launch}.{'0' * 16}.{NO_PARENT}.kv"
    orphan.write_bytes(b"half a block")
    (await cluster.tree("a"))[0].kill()
    await stream
    assert (output.ids, output.broken) == (expected.ids, [])
    await wait_for_count(cluster, "removed_blocks", "orphan", 1)
    assert not orphan.exists()
    await cluster.ready("a", above=first.generation)
    assert (await watch(cluster.url, request, group="a")).cached == STORED


@pytest.mark.simulated
async def test_wrong_answers_drop_blocks(shared):
    cluster, path, faults = shared
    await cluster.healthy("a", "b")
    _, suspect = await published(cluster, path, "a", prompt_of("wrong"))
    _, sound = await published(cluster, path, "b", prompt_of("sound"))
    await inject_fault(faults, kind="wrong_token", on=True)
    await until(lambda: not blocks_in(path) & set(suspect), 120, "its blocks are deleted", every=0.2)
    assert blocks_in(path) >= set(sound)


@pytest.mark.parametrize(("group", "words", "launches"), [("d", 'File "mem_cache/pool_host/base.py"', 2), ("e", "", 3)])
async def test_failed_start_falls_back_without_store(shared, group, words, launches):
    cluster, path, _ = shared
    (python := cluster.folder / f"python-{group}").write_text(FAILING.replace("$LAST_WORDS", words))
    python.chmod(0o755)
    spec = {"python": str(python), "restart": {"firstDelaySeconds": 0.1}}
    await cluster.apply_groups(group, tp=1, sim=SIM, pool=pool_with_store(path), **spec)
    assert [(endpoint.kv_identity, endpoint.generation) for endpoint in await cluster.ready(group)] == [("", launches)]


async def test_a_changed_option_makes_groups_outdated(shared):
    cluster, path, _ = shared

    async def is_outdated():
        return json.loads((await cluster.cli("get", "group/b", "-o", "json"))[1])["items"][0]["status"]["outdated"]

    assert not await is_outdated()
    await cluster.apply_groups((), tp=1, sim=SIM, pool=pool_with_store(path, sizeMib=100))
    assert await is_outdated()


@pytest.mark.simulated
async def test_members_use_store_from_plan(tmp_path):
    async with hosts_cluster(tmp_path, "ab") as cluster:
        pool = PoolSpec(name="p", model="tiny", kv_store=KvStore(path=str(tmp_path)))
        await cluster.store.put(cluster.keys.pool_spec("p"), encode(pool))
        await cluster.store.put(cluster.keys.group_spec("g"), encode(cluster.spread(over="ab")))
        identity = (await cluster.ready("g")).kv_identity
        for daemon in cluster.daemons.values():
            command = " ".join(psutil.Process(daemon.part("g")[0].pid).cmdline())
            assert identity and identity in command and "buffer_only" in command


async def test_store_in_memory_outlives_engines_and_goes_with_the_server(tmp_path):
    home = Home(tmp_path)
    assert home.run("serve", "--engine", "sim", "--kv-in-memory", "--kv-store", "kv").returncode == 2
    folder = folder_of(KV_MEMORY_PATH, "default", "demo")
    with serving(home, "--engine", "sim", "--kv-in-memory"):
        request = body(prompt_of("memory"), 4, model=home.model)
        await until(lambda: "sized when" not in home.run("kv", "status").stdout, 60, "it is sized", every=0.2)
        await watch(home.url, request)
        await until(lambda: len(list(folder.rglob("blocks/**/*.kv"))) >= PAGES, 60, "the prompt is stored")
        assert stat.S_IMODE(folder.stat().st_mode) == 0o700
        psutil.Process(home.groups()["demo-0"]["pid"]).kill()
        assert (await watch(home.url, request)).cached == STORED
    assert not folder.exists()


@pytest.mark.long
async def test_serve_kv_store_and_its_warnings(tmp_path):
    home = Home(tmp_path)
    for folder in ("", "missing/kv", __file__):
        refusal = home.run("serve", "--engine", "sim", "--port", "0", "--kv-store", folder)
        assert refusal.returncode == 2 and "--kv-store" in refusal.stderr
    assert f"path: {tmp_path}/kv" in home.infctl("serve", "--engine", "sim", "--kv-store", "kv", "--dry-run")
    assert not (tmp_path / "kv").exists()

    async def expect(text):
        await until(lambda: text in home.run("kv", "status").stdout, 60, f"kv status says {text}", every=0.2)

    with serving(home, "--engine", "sim", "--kv-store", "kv"):
        await expect("nothing since the groups started")
        await watch(home.url, body(prompt_of("serve"), 4, model=home.model))
        counts = Path(psutil.Process(home.groups()["demo-0"]["pid"]).environ()["TMPDIR"], COUNTS)
        await until(lambda: any((tmp_path / "kv").rglob("*.kv")) and counts.exists(), 60, "a block is stored")
        for count, warning in (("written", "nothing was ever reused"), ("unsupported", "cannot be stored")):
            (counts / "another-rank.json").write_text(json.dumps({count: MANY_TOKENS}))
            await expect(warning)
            assert warning in home.run("doctor", "-o", "json").stdout


@pytest.mark.long
async def test_doctor_reports_lost_folder(tmp_path):
    home = Home(tmp_path)

    def has_warning():
        return "cannot use the store's folder" in home.run("doctor", "-o", "json").stdout

    with serving(home, "--engine", "sim", "--kv-store", "kv"):
        (tmp_path / "kv").rename(tmp_path / "elsewhere")
        assert (await watch(home.url, body(prompt_of("lost"), 4, model=home.model))).done
        await until(has_warning, 60, "doctor warns", every=3)
        (tmp_path / "kv").mkdir()
        await until(lambda: not has_warning(), 60, "the warning ends", every=3)
