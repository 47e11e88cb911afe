"""The shared KV store on the real SGLang, with stand-ins for its CUDA copies."""

import json
import os
import shutil
import subprocess
from functools import partial
from pathlib import Path

import pytest

from infctl.client.local.plan import Engine, Layout, profile
from tests.support.clients.stream_client import body, until, watch
from tests.support.clusters.cluster import running
from tests.support.clusters.drills import Dev, failed
from tests.support.clusters.kv_store import (
    PAGES,
    STORED,
    blocks_in,
    damaged_blocks_are_misses,
    flush,
    pool_with_store,
    prompt_of,
    published,
    to_engine,
)
from tests.support.engines.real_engine import (
    SGLANG_MODEL,
    SGLANG_PYTHON,
    fast_python,
    fast_start,
    need_sglang,
    need_sglang_1,
)

pytestmark = [pytest.mark.faults, pytest.mark.sglang, pytest.mark.long, pytest.mark.timeout(1800)]


def other_weights(folder):
    """Copy the tiny model, and change the sign of every seventh weight."""
    shutil.copytree(SGLANG_MODEL, folder)
    data = bytearray((folder / "model.safetensors").read_bytes())
    first = 8 + int.from_bytes(data[:8], "little") + 1
    data[first::14] = bytes(byte ^ 0x80 for byte in data[first::14])
    (folder / "model.safetensors").write_bytes(data)
    return str(folder)


async def test_damaged_and_foreign_blocks_give_a_miss_and_the_right_answer(tmp_path):
    need_sglang()
    (path := tmp_path / "kv").mkdir()
    engine = profile(Engine.SGLANG, Layout(tmp_path))
    spec = {"engine": "sglang", "python": engine.python, "maxRunning": 8, "env": engine.env | fast_start()}
    spec |= {"tp": 1, "pool": pool_with_store(path), "health": {"warmup": False}}
    models = {
        "a": (engine.model_path, "bfloat16"),
        "dtype": (engine.model_path, "float16"),  # of the same size, so only the identity tells them apart
        "weights": (other_weights(tmp_path / "other"), "bfloat16"),
    }
    async with running(tmp_path, ()) as cluster:
        for group, (model, dtype) in models.items():
            await cluster.apply_groups([group], sim=(*engine.args, "--dtype", dtype), modelPath=model, **spec)
        assert all(endpoint.kv_identity for endpoint in await cluster.ready(*models, timeout=900))
        await damaged_blocks_are_misses(cluster, path, "a", "a", partial(flush, cluster, "a"))

        async def unsalted(group):
            """Return the cached tokens of a request as a gateway of the first release sends it."""
            request = {"input_ids": prompt_of("unsalted"), "sampling_params": {"max_new_tokens": 1}}
            return (await (await to_engine(cluster, group, "/generate", request)).json())["meta_info"]["cached_tokens"]

        await published(cluster, path, "a", prompt := prompt_of("shared"))
        count = len(blocks_in(path)) + PAGES
        assert await unsalted("a") == 0
        await until(lambda: len(blocks_in(path)) == count, 60, "the prompt is published")
        await flush(cluster, "a")
        assert await unsalted("a") == STORED
        assert (await watch(cluster.url, body(prompt, 16, cache_salt="other"), group="a")).cached == 0
        for group in ("dtype", "weights"):
            response = await watch(cluster.url, body(prompt, 16), group=group)
            expected = await watch(cluster.url, body(prompt, 16, cache_salt=group), group=group)
            assert (len(response.ids), response.ids, response.cached, await unsalted(group)) == (
                16,
                expected.ids,
                0,
                0,
            ), group
        code, out, err = await cluster.cli("kv", "verify", "-o", "json")
        assert code == 0, out + err
        assert len(json.loads(out)["items"][0]["status"]["contents"]["byIdentity"]) == 3


def test_the_drill_passes_with_two_ranks(tmp_path):
    need_sglang()
    fast_python(tmp_path / "sglang", fork=True)
    dev = Dev(tmp_path, INFCTL_SGLANG_ENV=str(tmp_path / "sglang"), XDG_CACHE_HOME=str(SGLANG_MODEL.parents[2]))
    process = dev.infctl("drill", "run", "lose-kv-store", "--fresh", "--engine", "sglang", "-o", "json", timeout=1700)
    assert process.stdout, process.stderr
    assert (failed(json.loads(process.stdout)), process.returncode) == ([], 0), process.stderr


async def test_canary_stores_no_blocks(tmp_path):
    need_sglang_1()
    (path := tmp_path / "kv").mkdir()
    engine = profile(Engine.SGLANG, Layout(tmp_path))
    spec = {"engine": "sglang", "python": engine.python, "maxRunning": 8, "env": engine.env | fast_start()}
    pool = pool_with_store(path) | {"canary": {"prompt": "x7 " * 200}}  # several pages
    async with running(tmp_path, ()) as cluster:
        await cluster.apply_groups(["a"], tp=1, sim=engine.args, modelPath=engine.model_path, pool=pool, **spec)
        await cluster.ready("a", timeout=900)
        _, blocks = await published(cluster, path, "a", prompt_of("client"))
        assert len(blocks_in(path) - set(blocks)) <= 1  # the daemon's probe of the plugin fills one page


def test_draft_pools_and_unsupported_layouts(tmp_path):
    need_sglang_1()
    (tmp_path / "kv").mkdir(mode=0o700)
    root = Path(__file__).parents[3]
    env = os.environ | {"PYTHONPATH": str(root / "daemon"), "SGLANG_USE_CPU_ENGINE": "1", "TMPDIR": str(tmp_path)}
    env["PATH"] = f"{Path(SGLANG_PYTHON).parent}:{env['PATH']}"  # for ninja
    argv = [SGLANG_PYTHON, "-P", root / "tests/support/engines/kv_backend_check.py", tmp_path / "kv"]
    subprocess.run(argv, env=env, timeout=900, check=True)
