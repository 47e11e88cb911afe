"""The parsers, adapters and settings that a daemon reads from an engine and publishes to gateways."""

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import msgspec
import pytest

from infctl.domain.errors import NotReady
from infctl.store.records.cluster import GroupSpec
from infctl_daemon.engine.client import Parsers
from infctl_daemon.engine.identity import ModelIdentity
from infctl_daemon.node.launch import engine_info
from infctl_daemon.node.launch import engine_info as module
from infctl_daemon.node.launch.endpoint import build_record
from infctl_daemon.node.launch.engine_info import adapters_of, learn_parsers, learn_settings, learn_version

DETECTED = Parsers("qwen3", "qwen25")


def make_launch(*arguments: str, fails: bool = False) -> Any:
    async def parsers() -> Parsers:
        if fails:
            raise NotReady("no answer")
        return DETECTED

    spec = GroupSpec(
        name="a", pool="p", node="n", model_path="/m", max_running=1, max_queued=1, engine_args=list(arguments)
    )
    return SimpleNamespace(
        spec=spec, engine=SimpleNamespace(parsers=parsers), parsers=None, has_settings=asyncio.Event()
    )


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ((), Parsers()),
        (("--tool-call-parser", "hermes", "--reasoning-parser=glm45"), Parsers("glm45", "hermes")),
        (("--tool-call-parser", "auto"), DETECTED),
    ],
)
async def test_parsers_come_from_arguments(arguments: tuple[str, ...], expected: Parsers) -> None:
    launch = make_launch(*arguments)
    await learn_parsers(launch)
    assert launch.parsers == expected


async def test_silent_engine_leaves_parsers_unknown() -> None:
    launch = make_launch("--tool-call-parser", "auto", fails=True)
    await learn_parsers(launch)
    assert launch.parsers is None


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ((), []),
        (("--enable-lora", "--lora-paths", "one=/l/one", "/l/two", "--tp", "2"), ["one", "/l/two"]),
        (("--lora-paths=one=/l/one",), ["one"]),
        (("--lora-paths", '{"lora_name": "one", "lora_path": "/l/a=b"}'), ["one"]),
    ],
)
def test_adapters_come_from_arguments(arguments: tuple[str, ...], expected: list[str]) -> None:
    assert list(adapters_of(arguments)) == expected


@pytest.mark.parametrize(("silences", "version", "exact"), [(0, "1.0", True), (3, "1.0", True), (99, "", False)])
async def test_deterministic_needs_engine_version(
    silences: int, version: str, exact: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "RETRY_DELAY", 0.0)
    silences_left = [silences]

    async def answer() -> str:
        silences_left[0] -= 1
        if silences_left[0] >= 0:
            raise NotReady("no answer in time")
        return "1.0"

    launch = make_launch()
    launch.spec = msgspec.structs.replace(launch.spec, deterministic=True)
    launch.engine.version = answer
    launch.version = ""
    launch.parsers = Parsers()
    launch.name = "a-1"
    launch.bootstrap_port = 0
    launch.url_at = lambda address: f"http://{address}:1"
    launch.pool = SimpleNamespace(model="m")
    launch.model = ModelIdentity("r", "t", "d", 1, 1, ())
    launch.token_limit = 1
    launch.engine.cache_salt = ""
    launch.kv_feed = None
    launch.capabilities = []
    launch.routes = []
    launch.plugin_problem = ""
    launch.rank_stopped = False
    launch.kv_identity = ""
    await learn_version(launch)
    context: Any = SimpleNamespace(node="n", read_api="", advertise="h")
    launch.running_limit = 0
    launch.kv_tokens = 0
    launch.cache_tokens = 0
    launch.prefix_cache = True
    launch.has_store_in_memory = launch.cuts_slices = launch.has_recurrent_state = False
    launch.task = ""
    endpoint = build_record(context, launch, 1, "ready")
    assert (endpoint.engine_version, endpoint.deterministic) == (version, exact)


async def test_shared_storage_is_split_by_variables_that_may_change_kv(monkeypatch):
    monkeypatch.setattr(engine_info, "loaded_contents", lambda *_: ["weights"])

    async def learn_salt(env, inherited):
        launch = make_launch()
        launch.spec = msgspec.structs.replace(launch.spec, env=env, engine_plugin=False)
        launch.model = None
        launch.started = 0.0
        launch.engine.settings = AsyncMock(return_value={"hicache_storage_backend": "file"})
        assert await learn_settings(launch, inherited, 1.0)
        return launch.engine.cache_salt

    plain = await learn_salt({}, {})
    assert await learn_salt({"NCCL_DEBUG": "INFO"}, {"EDITOR": "vi"}) == plain
    assert await learn_salt({"SGLANG_USE_AITER": "1"}, {}) != plain
    assert await learn_salt({}, {"SGLANG_USE_AITER": "1"}) != plain


async def test_unreadable_settings_share_no_kv() -> None:
    async def settings(timeout: float) -> dict[str, Any]:
        return {}

    launch = make_launch()
    launch.name = "a-1"
    launch.model = None
    launch.engine.settings = settings
    launch.engine.client_routes = AsyncMock(return_value=[])
    assert await learn_settings(launch, {}, 1.0)
    assert (launch.token_limit, launch.engine.cache_salt) == (0, "a-1")
