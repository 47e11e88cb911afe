"""Queries a running engine for its parsers, version and settings."""

import asyncio
import contextlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from infctl.domain.engine import settings as engine_settings
from infctl.domain.engine.flags import value_of, values_of
from infctl.domain.errors import NotReady, Rejected
from infctl_daemon.engine import digests, kv_store
from infctl_daemon.engine.client import Parsers
from infctl_daemon.node.launch.state import Launch

VERSION_ATTEMPTS = 6  # attempts of half a second each
RETRY_DELAY = 0.1


async def learn_parsers(launch: Launch) -> None:
    """Set the parsers from the engine's arguments, or ask the engine where they say `auto`."""
    names = [value_of(launch.spec.engine_args, flag) or "" for flag in ("--reasoning-parser", "--tool-call-parser")]
    if "auto" not in names:
        launch.parsers = Parsers(*names)
    elif launch.engine is not None:
        with contextlib.suppress(NotReady, Rejected):
            launch.parsers = await launch.engine.parsers()


async def learn_version(launch: Launch) -> None:
    """Ask for the engine's version, which `exact` streams must find again. A busy engine is asked several times."""
    for _ in range(VERSION_ATTEMPTS if launch.spec.deterministic else 1):
        if launch.engine is None:
            return
        try:
            launch.version = await launch.engine.version()
            return
        except NotReady:
            await asyncio.sleep(RETRY_DELAY)


async def learn_settings(launch: Launch, inherited_env: Mapping[str, str], timeout: float) -> bool:
    """Set the launch's limits, routes and cache salt. Return False if the engine did not answer within `timeout`.

    An engine that answers with an error can still serve: its limit is then 0, which means that of config.json.
    """
    assert launch.engine is not None
    try:
        settings = await launch.engine.settings(timeout)
        if launch.spec.engine_plugin:
            launch.routes = await launch.engine.client_routes(timeout)
        if not settings:
            launch.engine.cache_salt = launch.name  # it may have shared storage, so let it share with nobody
        elif engine_settings.shares_kv(settings):
            scales = str(settings.get("quantization_param_path") or "")
            reading = asyncio.to_thread(loaded_contents, launch, scales, launch.started)
            contents = await asyncio.wait_for(reading, max(timeout, 60.0))
            variables = kv_store.list_kv_variables(launch.spec, inherited_env)
            launch.engine.cache_salt = engine_settings.cache_salt(settings, [*contents, *variables])
    except NotReady, TimeoutError:
        return False
    launch.running_limit = engine_settings.running_limit(settings, launch.spec.dp)
    launch.kv_tokens = engine_settings.kv_tokens(settings)
    launch.prefix_cache = not settings.get("disable_radix_cache")
    launch.cache_tokens = engine_settings.cache_tokens(settings) if launch.prefix_cache else 0
    launch.kv_cache_bytes = engine_settings.kv_cache_bytes(settings)
    launch.has_small_host_tier = engine_settings.has_small_host_tier(settings)
    launch.has_recurrent_state = bool(settings.get("uses_mamba_radix_cache"))
    launch.engine_stages = _read_stages(settings)
    launch.token_limit = engine_settings.token_limit(settings)
    launch.has_settings.set()
    return True


class _StartupTime(msgspec.Struct):
    load_weight: float = 0.0
    kv_cache_allocation: float = 0.0
    cuda_graph: dict[str, float] = {}


def _read_stages(settings: dict[str, Any]) -> dict[str, float]:
    """Return the seconds that SGLang reports for parts of its start."""
    try:
        times = msgspec.convert(settings.get("startup_time"), _StartupTime)
    except msgspec.ValidationError:
        return {}
    stages = {
        "weights": times.load_weight,
        "cache": times.kv_cache_allocation,
        "graphs": sum(times.cuda_graph.values()),
    }
    return {stage: seconds for stage, seconds in stages.items() if seconds > 0}


def loaded_contents(launch: Launch, scales: str, at: float) -> list[str]:
    """Digest the weights, adapters and KV scales that an engine started `at` that time loads. Blocking.

    The launch's name stands in for what cannot be known, such as an adapter from the hub: then no KV is shared.
    """
    assert launch.model is not None
    files = sorted(adapters_of(launch.spec.engine_args).items())
    if scales:
        files.append(("", scales))
    contents = [launch.model.content or launch.name]
    for name, path in files:
        digest = digests.content_at(Path(path), at) if path.startswith("/") else ""
        contents += [name, digest or launch.name]
    return contents


class _Adapter(msgspec.Struct):
    lora_name: str
    lora_path: str = ""


def adapters_of(engine_args: Sequence[str]) -> dict[str, str]:
    """Map the names in `--lora-paths` to paths. An entry is `name=path`, a path that is its own name, or JSON."""
    paths = {}
    for argument in values_of(engine_args, "--lora-paths"):
        name, _, path = argument.partition("=")
        if argument.startswith("{"):
            with contextlib.suppress(msgspec.MsgspecError):
                name, path = msgspec.structs.astuple(msgspec.json.decode(argument, type=_Adapter))
        paths[name] = path or name
    return paths
