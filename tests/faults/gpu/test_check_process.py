"""The GEMM and all-reduce checks as real processes, with a fake torch and with interpreters that misbehave."""

import asyncio
import os
import signal
import sys
import tempfile
import time
from pathlib import Path

import pytest

from infctl.domain.gpu.sample import CheckResult
from infctl_daemon.gpu import subprocess_runner
from infctl_daemon.gpu.canary import CanaryResult, run_level2, run_level3
from infctl_daemon.proc import procfs
from infctl_daemon.proc.engine_user import EngineUser
from tests.support.clients.stream_client import until as wait_until
from tests.support.engines.real_engine import SGLANG_PYTHON, need_sglang

pytestmark = pytest.mark.faults
FAKE = Path(__file__).parents[2] / "support" / "gpu" / "fake_torch"
PYTHON = sys.executable
GPU = ("GPU-a",)


def fake(how: str = "") -> dict[str, str]:
    return {"PYTHONPATH": str(FAKE), "FAKE_TORCH": how, "FAKE_TORCH_MARK": os.environ.get("FAKE_TORCH_MARK", "")}


async def level2(how: str = "", gpus: tuple[str, ...] = (), deadline: float = 60.0) -> CanaryResult:
    return await run_level2(PYTHON, gpus, deadline, device="cpu", env=fake(how))


async def level3(how: str = "", deadline: float = 60.0) -> CanaryResult:
    return await run_level3(PYTHON, (), deadline, device="cpu", ranks=3, env=fake(how))


@pytest.fixture
def mark(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """The deadline of a check ends a second after this file is there, and not while Python is still starting."""
    file = tmp_path / "mark"
    real = subprocess_runner._Child.wait
    monkeypatch.setenv("FAKE_TORCH_MARK", str(file))

    async def wait(child: subprocess_runner._Child, seconds: float) -> bool:
        await wait_until(lambda: file.exists() or child._ended.is_set(), 45, "the check has come to its hang")
        return await real(child, min(seconds, 1.0))

    monkeypatch.setattr(subprocess_runner._Child, "wait", wait)
    return file


async def test_right_products_are_ok() -> None:
    result = await level2()
    assert (result.answer, result.why, result.devices) == (CheckResult.OK, "", ("cpu",))
    assert result.took_ms > 0


@pytest.mark.parametrize("how", ["wrong", "zero", "nan"])
async def test_wrong_product_is_bad(how: str) -> None:
    result = await level2(how, GPU)
    assert (result.answer, result.bad) == (CheckResult.BAD, GPU)
    assert "wrong" in result.why
    assert how != "wrong" or ("round 2" in result.why and "[5][7]" in result.why)


async def test_each_gpu_has_a_process_that_sees_it_alone(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    script = tmp_path / "check.py"
    script.write_text(
        "import json, os\nvisible = os.environ['CUDA_VISIBLE_DEVICES']\nprint(json.dumps({'phase': 'context'}))\n"
        "print(json.dumps({'ok': visible != 'GPU-b', 'why': 'seen ' + visible, 'devices': [visible]}))\n"
        "raise SystemExit(visible == 'GPU-b')\n"
    )
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "of the daemon")
    result = await run_level2(PYTHON, ("GPU-a", "GPU-b", "GPU-c"), 60.0, script=script)
    assert (result.answer, result.bad, result.why) == (CheckResult.BAD, ("GPU-b",), "GPU-b: seen GPU-b")
    assert result.devices == ("GPU-a", "GPU-b", "GPU-c")


async def test_secrets_of_the_daemon_do_not_reach_it(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    script = tmp_path / "check.py"
    script.write_text("import json, os\nprint(json.dumps({'ok': 'INFCTL_SECRET' not in os.environ}))\n")
    monkeypatch.setenv("INFCTL_SECRET", "s")
    assert (await run_level2(PYTHON, GPU, 60.0, script=script)).answer is CheckResult.OK


@pytest.mark.parametrize("how", ["broken", "full"])
async def test_unusable_torch_is_unknown(how: str) -> None:
    result = await level2(how, GPU)
    assert (result.answer, result.bad) == (CheckResult.UNKNOWN, ())
    assert "libtorch" in result.why or "out of memory" in result.why


async def test_no_torch_and_no_interpreter_are_unknown() -> None:
    bare = await run_level2(PYTHON, GPU, 60.0, device="cpu")
    assert (bare.answer, "torch cannot be imported" in bare.why) == (CheckResult.UNKNOWN, True)
    none = await run_level3("/nowhere/python", GPU, 60.0)
    assert (none.answer, "cannot be run" in none.why) == (CheckResult.UNKNOWN, True)


@pytest.mark.parametrize(
    ("how", "answer", "why"),
    [
        ("", CheckResult.OK, ""),
        ("cpu-build", CheckResult.UNKNOWN, "built without CUDA"),
        ("old-driver", CheckResult.UNKNOWN, "too old"),
        ("none", CheckResult.UNKNOWN, "sees no device"),
        ("no-context", CheckResult.BAD, "unspecified launch failure"),
        ("error", CheckResult.UNKNOWN, "busy or unavailable"),
    ],
)
async def test_only_device_errors_are_bad_and_set_up_errors_are_unknown(
    how: str, answer: CheckResult, why: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    small = (subprocess_runner.__file__ and Path(subprocess_runner.__file__).parent / "checks" / "gemm.py").read_text()
    script = tmp_path / "gemm.py"
    script.write_text(small.replace("(1024, 1024)", "(16, 16)").replace("(1024, 256)", "(16, 16)"))
    result = await run_level2(PYTHON, GPU, 60.0, env=fake(how), script=script)
    assert (result.answer, why in result.why) == (answer, True), result
    assert result.devices == (("Fake GPU-a",) if how in ("", "error") else ())


async def test_hung_check_is_bad_and_killed(mark: Path) -> None:
    result = await level2("hang", GPU, deadline=5.0)
    assert (result.answer, result.bad, result.stuck) == (CheckResult.BAD, GPU, "")
    assert "no result within 5.0 s (last seen: product)" in result.why and mark.exists()


async def test_torch_that_does_not_load_in_time_is_unknown() -> None:
    result = await run_level2(PYTHON, GPU, 60.0, device="cpu", env=fake("slow"), setup=0.5)
    assert (result.answer, result.bad) == (CheckResult.UNKNOWN, ())


async def test_the_deadline_starts_after_the_imports(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script = tmp_path / "check.py"
    imported = tmp_path / "imported"
    real = subprocess_runner._Child.wait
    was_imported = []
    script.write_text(
        f"import time\ntime.sleep(0.3)\nopen({str(imported)!r}, 'w')\n"
        'print(\'{"phase": "context"}\')\nprint(\'{"ok": true}\')\n'
    )

    async def wait(child: subprocess_runner._Child, seconds: float) -> bool:
        was_imported.append(imported.exists())
        return await real(child, seconds)

    monkeypatch.setattr(subprocess_runner._Child, "wait", wait)
    assert (await run_level2(PYTHON, GPU, 60.0, script=script)).answer is CheckResult.OK
    assert was_imported == [True]


@pytest.mark.parametrize(
    ("error", "answer"),
    [
        ("NCCL error: unhandled system error; no space in /dev/shm", CheckResult.UNKNOWN),
        (f"NCCL error in {'/long/path' * 50}: uncorrectable NVLink error detected", CheckResult.BAD),
    ],
    ids=["set-up", "device"],
)
async def test_an_exception_in_one_rank_is_judged_by_its_text(error: str, answer: CheckResult) -> None:
    env = fake("rank-raises") | {"FAKE_TORCH_ERROR": error}
    result = await run_level3(PYTHON, (), 60.0, device="cpu", ranks=2, env=env)
    assert (result.answer, error[-20:] in result.why, result.ambiguous) == (answer, True, False)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change the user")
async def test_a_check_runs_as_the_engines_user() -> None:
    user = EngineUser.named("nobody")
    assert user is not None
    with tempfile.TemporaryDirectory() as folder:
        os.chmod(folder, 0o755)
        script = Path(folder, "check.sh")
        script.write_text('echo "{\\"ok\\": true, \\"devices\\": [\\"$(id -u) $HOME\\"]}"\n')
        script.chmod(0o644)
        result = await run_level2("/bin/sh", GPU, 60.0, script=script, user=user)
    assert result.devices == (f"{user.uid} {user.home}",)


@pytest.mark.parametrize(("how", "reason"), [("crash", "signal 6"), ("leave", "exit code 0")])
async def test_exit_without_verdict_is_bad(how: str, reason: str) -> None:
    result = await level2(how, GPU)
    assert (result.answer, reason in result.why) == (CheckResult.BAD, True)


@pytest.mark.parametrize(
    ("body", "answer"),
    [
        ("print('all is well')", CheckResult.UNKNOWN),
        ("print('{\"ok\": true}'); raise SystemExit(3)", CheckResult.UNKNOWN),
        ('print(\'{"phase": "product"}\'); print(\'{"ok": "yes"}\')', CheckResult.BAD),
        (
            "import sys; sys.stdout.buffer.write(bytes(range(256)) * 9999); print(); print('[' * 99999)",
            CheckResult.UNKNOWN,
        ),
        ("print('{\"phase\": \"context\"}'); print('x' * 10_000_000)", CheckResult.BAD),
    ],
)
async def test_junk_is_never_ok(body: str, answer: CheckResult, tmp_path: Path) -> None:
    script = tmp_path / "junk.py"
    script.write_text(body)
    assert (await run_level2(PYTHON, GPU, 60.0, script=script)).answer is answer


async def test_sigkill_follows_ignored_sigterm(tmp_path: Path, mark: Path) -> None:
    script = tmp_path / "deaf.py"
    note = tmp_path / "pids"
    script.write_text(
        "import os, signal, time\nsignal.signal(signal.SIGTERM, signal.SIG_IGN)\nchild = os.fork()\n"
        f"open({str(note)!r}, 'a').write(f'{{os.getpid()}} ')\n"
        'if child:\n    print(\'{"phase": "context"}\', flush=True)\n'
        f"    while len(open({str(note)!r}).read().split()) < 2:\n        time.sleep(0.01)\n"
        f"    open({str(mark)!r}, 'w')\ntime.sleep(600)\n"
    )
    result = await run_level2(PYTHON, GPU, 5.0, script=script)
    assert (result.answer, result.left) == (CheckResult.BAD, ())
    pids = [int(pid) for pid in note.read_text().split()]
    assert len(pids) == 2
    assert all(stat is None or stat.state in "ZX" for stat in map(procfs.stat, pids))


async def test_unkillable_check_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mark: Path) -> None:
    """State D cannot be made at will, so the signals of this one do not arrive."""
    sent: list[int] = []
    real = os.killpg
    monkeypatch.setattr(subprocess_runner.os, "killpg", lambda pid, number: sent.append(number))
    monkeypatch.setattr(subprocess_runner, "TERM_WAIT", 0.2)
    monkeypatch.setattr(subprocess_runner, "KILL_WAIT", 0.3)
    script = tmp_path / "stuck.py"
    print_phase = 'print(\'{"phase": "context"}\', flush=True)'
    script.write_text(f"import time\n{print_phase}\nopen({str(mark)!r}, 'w')\ntime.sleep(60)\n")
    result = await run_level2(PYTHON, GPU, 5.0, script=script)
    try:
        assert (result.answer, len(result.left)) == (CheckResult.BAD, 1)
        assert f"pid {result.left[0].pid}" in result.stuck
        assert sent == [signal.SIGTERM, signal.SIGKILL]
    finally:
        real(result.left[0].pid, signal.SIGKILL)
    await _all_collected()


async def test_busy_gpu_is_skipped(tmp_path: Path) -> None:
    trace = tmp_path / "ran"
    script = tmp_path / "check.py"
    script.write_text(f"open({str(trace)!r}, 'w')")
    for run in (run_level2, run_level3):
        result = await run(PYTHON, GPU, 20.0, busy="group a runs on GPU-a", script=script)
        assert (result.answer, result.why) == (CheckResult.UNKNOWN, "skipped: group a runs on GPU-a")
    assert not trace.exists()


async def test_cancelled_check_leaves_no_process(tmp_path: Path) -> None:
    script = tmp_path / "slow.py"
    note = tmp_path / "pid"
    script.write_text(f"import os, time\nopen({str(note)!r}, 'w').write(str(os.getpid()))\ntime.sleep(600)\n")
    task = asyncio.create_task(run_level2(PYTHON, GPU, 60.0, script=script))
    until = time.monotonic() + 45.0
    while not (note.exists() and note.read_text()):
        assert time.monotonic() < until
        await asyncio.sleep(0.02)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    until = time.monotonic() + 45.0
    while (stat := procfs.stat(int(note.read_text()))) and stat.state not in "ZX":
        assert time.monotonic() < until
        await asyncio.sleep(0.02)
    await _all_collected()


async def _all_collected() -> None:
    until = time.monotonic() + 45.0
    while subprocess_runner.collect():
        assert time.monotonic() < until
        await asyncio.sleep(0.02)


async def test_ranks_that_sum_right_are_ok() -> None:
    result = await level3()
    assert (result.answer, result.why, result.devices) == (CheckResult.OK, "", ("cpu",))


@pytest.mark.parametrize(
    ("how", "why"), [("rank-missed", "elements are wrong"), ("rank-dies", "rank 1: exited without a verdict")]
)
async def test_a_rank_that_is_left_out_or_dies_fails_the_sum(how: str, why: str) -> None:
    result = await level3(how)
    assert (result.answer, why in result.why) == (CheckResult.BAD, True), result


async def test_a_rank_that_hangs_fails_the_sum_and_none_is_left(mark: Path) -> None:
    result = await level3("rank-hangs", deadline=8.0)
    assert (result.answer, result.left, mark.exists()) == (CheckResult.BAD, (), True)
    check_pids = [pid for pid in os.listdir("/proc") if pid.isdigit() and "allreduce.py" in procfs.title(int(pid))]
    assert [pid for pid in check_pids if _is_hanging_rank(int(pid))] == []


def _is_hanging_rank(pid: int) -> bool:
    try:
        return b"FAKE_TORCH=rank-hangs" in Path(f"/proc/{pid}/environ").read_bytes()
    except OSError:
        return False


@pytest.mark.sglang
@pytest.mark.timeout(240)
async def test_with_the_engine_s_own_torch_on_cpus() -> None:
    need_sglang()
    product = await run_level2(str(SGLANG_PYTHON), (), 100.0, device="cpu")
    assert product.answer is CheckResult.OK, product
    summed = await run_level3(str(SGLANG_PYTHON), (), 120.0, device="cpu", ranks=2)
    assert summed.answer is CheckResult.OK, summed
