"""Groups of the real SGLang: their spec, their processes, and requests to their engines."""

import aiohttp

from infctl.client.local.plan import Engine, Layout, profile
from infctl.store.codec import decode
from infctl.store.records.cluster import Secret
from tests.support.clusters.cluster import Cluster
from tests.support.engines.real_engine import fast_start, need_sglang
from tests.support.inputs.stateful_requests import ENGINE_ARGS, THINKING_ARGS

START_S = 900.0  # a minute on two free cores; others may use them, too
ALL = ["chat", "frames", "grammar", "packed_ids", "penalties", "seed", "stop_regex", "thinking_budget"]


async def engine_of(cluster: Cluster, group: str) -> aiohttp.ClientSession:
    """A way to the engine itself, past every gateway."""
    endpoint = await cluster.endpoint(group)
    kv = await cluster.store.get(cluster.keys.secret(group))
    assert endpoint is not None and kv is not None
    headers = {"authorization": f"Bearer {decode(Secret, kv.value).api_key}"}
    return aiohttp.ClientSession(endpoint.url, headers=headers, timeout=aiohttp.ClientTimeout(total=180))


def generation(ids: list[int], tokens: int) -> dict[str, object]:
    return {"input_ids": ids, "sampling_params": {"temperature": 0, "max_new_tokens": tokens, "ignore_eos": True}}


def everywhere(tokens):
    return [(1,), (tokens // 2,), (tokens - 1,)]


def spec_of(folder, *args, **env):
    need_sglang()
    engine = profile(Engine.SGLANG, Layout(folder))
    return {
        "engine": "sglang",
        "python": engine.python,
        "modelPath": engine.model_path,
        "maxRunning": 80,
        "sim": (*engine.args, *ENGINE_ARGS, *THINKING_ARGS, *args),
        "env": engine.env | fast_start() | env,
    }


async def scheduler(cluster, group):
    return next(process for process in await cluster.tree(group) if "sglang::scheduler" in " ".join(process.cmdline()))
