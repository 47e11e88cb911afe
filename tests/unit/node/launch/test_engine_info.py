"""The parsers, adapters and settings that a daemon reads from an engine and publishes to gateways."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from infctl.domain.errors import NotReady
from infctl.store.records import GroupSpec
from infctl_daemon.engine.client import Parsers
from infctl_daemon.engine.identity import ModelIdentity
from infctl_daemon.node.launch import engine_info as module
from infctl_daemon.node.launch.endpoint import record
from infctl_daemon.node.launch.engine_info import adapters_of, learn_parsers, learn_settings, learn_version

FOUND = Parsers("qwen3", "qwen25")


def launch(*arguments: str, fails: bool = False) -> Any:
    async def parsers() -> Parsers:
        if fails:
            raise NotReady("no answer")
        return FOUND

    spec = GroupSpec(
        name="a", pool="p", node="n", model_path="/m", max_running=1, max_queued=1, engine_args=list(arguments)
    )
    return SimpleNamespace(spec=spec, engine=SimpleNamespace(parsers=parsers), parsers=None)


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ((), Parsers()),
        (("--tool-call-parser", "hermes", "--reasoning-parser=glm45"), Parsers("glm45", "hermes")),
        (("--tool-call-parser", "auto"), FOUND),
    ],
)
async def test_names_are_those_of_the_engines_arguments(arguments: tuple[str, ...], expected: Parsers) -> None:
    asked = launch(*arguments)
    await learn_parsers(asked)
    assert asked.parsers == expected


async def test_an_engine_that_says_nothing_is_asked_again_next_time() -> None:
    asked = launch("--tool-call-parser", "auto", fails=True)
    await learn_parsers(asked)
    assert asked.parsers is None


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ((), []),
        (("--enable-lora", "--lora-paths", "one=/l/one", "/l/two", "--tp", "2"), ["one", "/l/two"]),
        (("--lora-paths=one=/l/one",), ["one"]),
        (("--lora-paths", '{"lora_name": "one", "lora_path": "/l/a=b"}'), ["one"]),
    ],
)
def test_adapters_are_those_of_the_engines_arguments(arguments: tuple[str, ...], expected: list[str]) -> None:
    assert list(adapters_of(arguments)) == expected


@pytest.mark.parametrize(("silences", "version", "exact"), [(0, "1.0", True), (3, "1.0", True), (99, "", False)])
async def test_a_group_is_called_deterministic_only_with_the_version_that_makes_it_so(
    silences: int, version: str, exact: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "RETRY_DELAY", 0.0)
    left = [silences]

    async def answer() -> str:
        left[0] -= 1
        if left[0] >= 0:
            raise NotReady("no answer in time")
        return "1.0"

    asked = launch()
    asked.spec = msgspec.structs.replace(asked.spec, deterministic=True)
    asked.engine.version = answer
    asked.version = ""
    asked.parsers = Parsers()
    asked.name = "a-1"
    asked.bootstrap_port = 0
    asked.url_at = lambda address: f"http://{address}:1"
    asked.pool = SimpleNamespace(model="m")
    asked.model = ModelIdentity("r", "t", "d", 1, 1, ())
    asked.token_limit = 1
    asked.engine.cache_salt = ""
    asked.kv_feed = None
    asked.capabilities = []
    asked.plugin_problem = ""
    asked.rank_stopped = False
    asked.kv_identity = ""
    await learn_version(asked)
    context: Any = SimpleNamespace(node="n", read_api="", advertise="h")
    asked.running_limit = 0
    asked.kv_tokens = 0
    written = record(context, asked, 1, "ready")
    assert (written.engine_version, written.deterministic) == (version, exact)


async def test_an_engine_whose_settings_cannot_be_read_serves_and_shares_no_kv() -> None:
    async def settings(timeout: float) -> dict[str, Any]:
        return {}

    asked = launch()
    asked.name = "a-1"
    asked.model = None
    asked.engine.settings = settings
    assert await learn_settings(asked, 1.0)
    assert (asked.token_limit, asked.engine.cache_salt) == (0, "a-1")
