"""How the plugin reaches an engine, and what its hooks do when a request or SGLang is not as expected."""

import asyncio
import os
import subprocess
import sys
from array import array
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from infctl.store.records import GroupSpec
from infctl_daemon.engine import capabilities, plugin
from infctl_engine import penalties, publish_times, replay, seeds


def spec(**fields):
    return GroupSpec(name="g", pool="p", node="n", model_path="/m", max_running=1, max_queued=1, **fields)


def request(k, grammar=None):
    return SimpleNamespace(
        sampling_params=SimpleNamespace(custom_params={"infctl_k": k}),
        origin_input_ids=array("q", [5, 10**6, 6, 7]),  # with an image's padding
        vocab_size=100,
        grammar=grammar,
        to_finish=None,
        customized_info=None,
        finished=lambda: False,
        set_finish_with_abort=Mock(),
    )


def admit(req):
    replay.look_up_grammar(lambda manager, req: False, None, req)
    return req


def test_entry_point_is_found_under_strict_umask(tmp_path):
    before = os.umask(0o077)
    try:
        env = plugin.provide(tmp_path / "plugin", {"PYTHONPATH": "/theirs"})
    finally:
        os.umask(before)
    assert env["PYTHONPATH"].endswith(":/theirs")
    assert all(path.stat().st_mode & 0o004 for path in tmp_path.rglob("*"))
    code = "from importlib.metadata import *; print(entry_points(group='sglang.srt.plugins')['infctl'].load().__name__)"
    assert subprocess.check_output([sys.executable, "-S", "-c", code], env=env, cwd=tmp_path) == b"install\n"


@pytest.mark.parametrize(("allowed", "off"), [("", False), ("theirs", True), ("theirs, infctl", False)])
def test_the_operators_list_of_plugins_holds(allowed, off):
    assert bool(plugin.why_off(spec(env={"SGLANG_PLUGINS": allowed}))) is off


async def test_a_slow_check_is_given_up_and_aborted(monkeypatch):
    monkeypatch.setattr(capabilities, "DEADLINE", 0.01)
    engine = Mock(generate=lambda *args, **kwargs: asyncio.Future(), abort=AsyncMock())
    outcome = await capabilities.prove(engine, spec(), 900)
    assert outcome == ([], "the engine did not finish the check in time")
    engine.abort.assert_awaited_once()


@pytest.mark.parametrize("k", [0, -1, 3, 4, "2", 2.0, True, [2]])
def test_a_bad_count_is_refused(k):
    req = admit(request(k))
    req.set_finish_with_abort.assert_called_once()
    assert req.customized_info is None


@pytest.mark.parametrize(
    "grammar", [Mock(**{"accept_token.side_effect": ValueError}), Mock(is_terminated=lambda: True)]
)
def test_a_grammar_that_cannot_continue_is_refused(grammar):
    req = admit(request(2, grammar))
    req.set_finish_with_abort.assert_called_once()
    assert req.customized_info is None


@pytest.mark.parametrize(
    "hook",
    [
        lambda original, req: replay.check_stop(original, req),
        lambda original, req: penalties.reset_history(original, object(), [req]),
        lambda original, req: penalties.build_sampling_info(original, None, SimpleNamespace(reqs=[req])),
    ],
)
def test_failed_hook_drops_receipt(hook):
    req = admit(request(2))
    assert req.customized_info == {"infctl_ack": [2]}
    assert hook(lambda *args: "the engine's result", req) == "the engine's result"
    assert req.customized_info == {}


def test_the_hooks_of_whole_batches_let_the_engine_go_on():
    def original(*args):
        return "the engine's result"

    assert penalties.count_last_tokens(original, object()) == original()
    assert seeds.redraw_unfiltered(original, None, None, object(), None) == original()
    assert seeds.prepare_forward(original, None, object()) == original()
    assert seeds.sample(original, None, None, SimpleNamespace(infctl_seeds={0: 1}), None) == original()


def test_broken_publish_timer_fails_no_prefill(caplog):
    (hook,) = publish_times.HOOKS.values()
    assert hook(lambda *_: "done", SimpleNamespace(enable_hicache_storage=False, tree_cache=None), Mock()) == "done"
    assert not caplog.records
    assert hook(lambda *_: "done", SimpleNamespace(enable_hicache_storage=True, tree_cache=None), Mock()) == "done"
    assert "cannot time the publishing" in caplog.text
