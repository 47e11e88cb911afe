"""GPU canaries: a verified matrix product on each GPU (level 2) and a verified all-reduce across them (level 3).

Each runs in a disposable process, with the engine's interpreter, environment and user, and never beside a worker. A
check that cannot run (no torch, an old driver, no memory) is unknown, and so is any exception that does not name a
device error. A wrong result is bad, as are a timeout, a crash and invalid output once it has touched the device. The
deadline starts when torch is imported.
"""

import asyncio
import json
import math
import os
import re
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from infctl.domain.gpu.sample import CheckResult
from infctl_daemon.gpu import subprocess_runner
from infctl_daemon.gpu.subprocess_runner import RunResult
from infctl_daemon.proc.engine_user import EngineUser
from infctl_daemon.proc.procfs import ProcessId
from infctl_daemon.proc.spawn import exit_text, scrubbed_env

CHECKS = Path(__file__).parent / "checks"
MAX_PARALLEL_CHECKS = 8  # level 2 uses one process per GPU, so that a hang identifies its GPU
_SELF_EXIT_MARGIN = 15  # seconds past our deadline at which a check exits by itself, in case the daemon is gone
IMPORT_S = 300.0  # for importing torch, which is slow on a cold network file system
# CUDA's messages for errors that the known-good kernels of a check meet only on faulty hardware
_DEVICE_ERROR = re.compile(
    r"uncorrectable|ECC error|NVLink error|launch failure|launch timed out|illegal memory access|illegal instruction"
    r"|misaligned address|hardware (?:stack )?error|CUBLAS_STATUS_EXECUTION_FAILED",
    re.IGNORECASE,
)
_SEVERITY = {CheckResult.OK: 0, CheckResult.UNKNOWN: 1, CheckResult.BAD: 2}
# takes the arguments, variables, deadline, `setup` and `begun` of `subprocess_runner.run`
ImageRunner = Callable[[list[str], dict[str, str], float, float, Callable[[bytes], bool]], Awaitable[RunResult]]


@dataclass(frozen=True, slots=True)
class CanaryResult:
    """`gpus` were checked, and `bad` are those to blame (at level 3, all). `devices` are the names the check saw.

    `left` are processes that survived SIGKILL and `stuck` describes them; nothing may start on these GPUs meanwhile.
    """

    level: int
    answer: CheckResult
    why: str = ""
    took_ms: float = 0.0
    gpus: tuple[str, ...] = ()
    bad: tuple[str, ...] = ()
    devices: tuple[str, ...] = ()
    stuck: str = ""
    left: tuple[ProcessId, ...] = ()
    needs_torch: bool = False  # the check did not get past loading a torch with CUDA
    ambiguous: bool = False  # bad, but only by a hang or crash that a wrong set-up causes too


async def run_level2(
    python: str,
    gpus: tuple[str, ...],
    deadline: float,
    *,
    busy: str = "",
    device: str = "cuda",
    env: Mapping[str, str] | None = None,
    user: EngineUser | None = None,
    setup: float = IMPORT_S,
    script: Path = CHECKS / "gemm.py",
    run_in_image: ImageRunner | None = None,
) -> CanaryResult:
    """Run a matrix product on each of `gpus` (UUIDs or indexes; default: all) within `deadline` seconds.

    If `busy` names a user of the GPUs, nothing is started. `env` extends the environment that engines inherit.
    Importing torch may take `setup` seconds more.
    """
    if busy:
        return _skipped_result(2, gpus, busy)
    began = time.monotonic()
    slots = asyncio.Semaphore(MAX_PARALLEL_CHECKS)

    async def check_gpus(visible_gpus: tuple[str, ...]) -> CanaryResult:
        async with slots:
            argv = [python, str(script), "--device", device]
            return await _run_check(2, argv, visible_gpus, deadline, setup, env, user, run_in_image)

    results = await asyncio.gather(*(check_gpus((gpu,)) for gpu in gpus)) if gpus else [await check_gpus(())]
    worst = max(results, key=lambda result: _SEVERITY[result.answer])
    failures = [result for result in results if result.answer is not CheckResult.OK]
    return CanaryResult(
        level=2,
        answer=worst.answer,
        why="; ".join(f"{result.gpus[0]}: {result.why}" if len(gpus) > 1 else result.why for result in failures),
        took_ms=round((time.monotonic() - began) * 1000.0, 1),
        gpus=gpus,
        bad=tuple(gpu for result in results for gpu in result.bad),
        devices=tuple(name for result in results for name in result.devices),
        stuck="; ".join(result.stuck for result in results if result.stuck),
        left=tuple(ident for result in results for ident in result.left),
        needs_torch=any(result.needs_torch for result in results),
        ambiguous=worst.ambiguous and all(result.ambiguous for result in results if result.bad),
    )


async def run_level3(
    python: str,
    gpus: tuple[str, ...],
    deadline: float,
    *,
    busy: str = "",
    device: str = "cuda",
    ranks: int = 0,
    env: Mapping[str, str] | None = None,
    user: EngineUser | None = None,
    setup: float = IMPORT_S,
    script: Path = CHECKS / "allreduce.py",
    run_in_image: ImageRunner | None = None,
) -> CanaryResult:
    """Run an all-reduce over `gpus` (default: all), one rank each, within `deadline` seconds.

    `ranks` gives the number of ranks when `device` is "cpu".
    """
    if busy:
        return _skipped_result(3, gpus, busy)
    argv = [python, str(script), "--device", device, "--ranks", str(ranks or len(gpus))]
    return await _run_check(3, argv, gpus, deadline, setup, env, user, run_in_image)


def _skipped_result(level: int, gpus: tuple[str, ...], busy: str) -> CanaryResult:
    return CanaryResult(level, CheckResult.UNKNOWN, f"skipped: {busy}", gpus=gpus)


async def _run_check(
    level: int,
    argv: list[str],
    gpus: tuple[str, ...],
    deadline: float,
    setup: float,
    extra_env: Mapping[str, str] | None,
    user: EngineUser | None,
    run_in_image: ImageRunner | None,
) -> CanaryResult:
    began = time.monotonic()
    gpu_env = {"CUDA_DEVICE_ORDER": "PCI_BUS_ID", "CUDA_VISIBLE_DEVICES": ",".join(gpus)} if gpus else {}
    env = {**(extra_env or {}), **gpu_env, "PYTHONUNBUFFERED": "1"}
    argv = [*argv, "--deadline", str(math.ceil(setup + deadline) + _SELF_EXIT_MARGIN)]
    try:
        if run_in_image is not None:
            run = await run_in_image(argv, env, deadline, setup, _has_imported_torch)
        else:
            env = scrubbed_env(os.environ, {**(user.env() if user else {}), **env})
            run = await subprocess_runner.run(argv, env, deadline, setup=setup, begun=_has_imported_torch, user=user)
    except OSError as error:
        why = f"{argv[0]} cannot be run: {error.strerror or error}"
        return CanaryResult(level, CheckResult.UNKNOWN, why, gpus=gpus)
    took_ms = round((time.monotonic() - began) * 1000.0, 1)
    verdict, phase = _parse(run.out)
    answer, why, devices = _judge(run, verdict, phase, deadline if _has_imported_torch(run.out) else setup)
    if run.left and answer is not CheckResult.BAD:
        answer = CheckResult.BAD
        why = f"its processes survived SIGKILL: {run.stuck or 'no evidence'}"
    bad = gpus if answer is CheckResult.BAD else ()
    has_no_verdict = bool(verdict.get("crashed", not verdict))
    # NCCL also hangs where the host forbids peer-to-peer access, and mismatched libraries crash as CUDA starts
    may_be_setup = has_no_verdict and (level == 3 or phase == "context")
    return CanaryResult(
        level=level,
        answer=answer,
        why=why,
        took_ms=took_ms,
        gpus=gpus,
        bad=bad,
        devices=devices,
        stuck=run.stuck,
        left=run.left,
        needs_torch=phase == "torch",
        ambiguous=answer is CheckResult.BAD and may_be_setup and not run.left,
    )


def _has_imported_torch(out: bytes) -> bool:
    return _parse(out)[1] not in ("", "torch")


def _parse(out: bytes) -> tuple[dict[str, Any], str]:
    """Return the verdict that a check printed, and the last phase that it reached."""
    verdict: dict[str, Any] = {}
    phase = ""
    for line in out.decode(errors="replace").splitlines():
        try:
            message = json.loads(line)
        except ValueError, RecursionError:
            continue
        if not isinstance(message, dict):
            continue
        phase = str(message.get("phase", phase))[:40]
        if "ok" in message:
            verdict = message
    return verdict, phase


def _judge(
    run: RunResult, verdict: dict[str, Any], phase: str, deadline: float
) -> tuple[CheckResult, str, tuple[str, ...]]:
    """Return a check's result, the reason for it and the names of its devices."""
    touched_device = phase not in ("", "torch")
    device_names = verdict.get("devices")
    devices = tuple(str(name)[:80] for name in device_names[:64]) if isinstance(device_names, list) else ()
    full_reason = " ".join(str(verdict.get("why") or "").split())
    why = full_reason if len(full_reason) <= 400 else f"{full_reason[:200]} … {full_reason[-197:]}"
    # a timeout before it touched a device points to a slow disk, not the GPU
    without_verdict = CheckResult.BAD if touched_device else CheckResult.UNKNOWN
    if run.late:
        phase_note = f" (last seen: {phase})" if phase else ""
        return without_verdict, f"no result within {deadline:.1f} s{phase_note}", devices
    if verdict.get("ok") is True and run.code == 0:
        return CheckResult.OK, "", devices
    if verdict.get("ok") is False:
        return CheckResult.BAD, why or "the check failed", devices
    if "ok" in verdict and verdict["ok"] is None:
        faulty = touched_device and _DEVICE_ERROR.search(full_reason)
        return CheckResult.BAD if faulty else CheckResult.UNKNOWN, why or "the check could not run", devices
    exit_status = exit_text(run.code) if run.code is not None else "still running"
    last_lines = run.err.decode(errors="replace").strip().splitlines()[-1:]
    stderr_note = f": {' '.join(last_lines[0].split())[:200]}" if last_lines else ""
    return without_verdict, f"exited without a verdict, {exit_status}{stderr_note}", devices
