"""How the plugin reaches an engine, and what its hooks do when a request or SGLang is not as expected."""

import asyncio
import os
import subprocess
import sys
from array import array
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from infctl.store.records.cluster import GroupSpec
from infctl_daemon.engine import capabilities, plugin
from infctl_daemon.engine.client import GenerateResult
from infctl_engine import hooks, penalties, replay, seeds
from infctl_engine.protocol import WireFrame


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


@pytest.mark.parametrize("hook", [seeds.redraw_unfiltered, seeds.sample])
def test_a_failing_sampler_hook_leaves_one_draw(hook, caplog):
    draws = []

    def sample(self, probs, sampling_info, positions):
        draws.append(probs)
        return "token"

    guarded = hooks.guard(hook)
    for step in range(2):
        info = SimpleNamespace(infctl_seeds={0: 1})
        assert guarded(sample, None, probs=step, sampling_info=info, positions=None) == "token"
    assert draws == [0, 1]
    assert len(caplog.records) == 1


def test_a_hook_is_skipped_if_the_parameters_have_changed():
    def is_sent_once(self, req, key):
        return False

    assert hooks.guard(replay.is_sent_once)(is_sent_once, None, replay.RECEIPT, "other") is False


def test_sglangs_own_exception_passes_a_hook():
    original = Mock(side_effect=MemoryError)
    with pytest.raises(MemoryError):
        hooks.guard(replay.collect_grammars)(original, None)
    original.assert_called_once()


def test_flashinfer_can_link_beside_read_only_kernels(tmp_path):
    installed = tmp_path / "flashinfer_cubin/cubins"
    installed.mkdir(parents=True)
    (installed.parent / "__init__.py").touch()
    (installed / "kernel").write_text("code")
    installed.chmod(0o555)
    code = """
import os
from infctl_engine import startup
startup.make_cubin_folder_writable()
os.chdir(os.environ["FLASHINFER_CUBIN_DIR"])
os.symlink("kernel", "flashinfer")
print(open("flashinfer").read())
"""
    without_privileges = [] if os.geteuid() else ["setpriv", "--bounding-set=-dac_override"]
    argv = [*without_privileges, sys.executable, "-c", code]
    assert subprocess.check_output(argv, cwd=tmp_path, env={"HOME": str(tmp_path)}) == b"code\n"


@pytest.mark.parametrize(
    ("ids", "texts", "expected"),
    [
        ([1, 2, 3], ["a", "b", "c"], {"frames", "chat", "packed_ids"}),
        ([1, 2, 3], ["a", "ab", "abc"], {"frames"}),
        ([1], ["a"], set()),
        ([1, 1, 1], ["a", "a", "a"], set()),
    ],
)
async def test_the_plugins_routes_must_answer_as_sglangs(ids, texts, expected):
    def frames(prompt, tokens, rid, timeout, parser_state):
        return [WireFrame(rid, 0, ids, [(("text", text),) for text in texts] if parser_state else None)]

    engine = AsyncMock(**{"frames.side_effect": frames, "generate.return_value": GenerateResult((1, 2, 3), "abc", "")})
    proved, _ = await capabilities.prove(engine, spec(), 60)
    assert set(proved) == expected
