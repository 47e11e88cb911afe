"""`python -m infctl_daemon.gpu.doctor`: checks this host's GPUs once, without a daemon or a cluster.

It changes nothing. Each check has its own deadline, and one that cannot run reports "unknown". The exit code is 1 if
any check is bad, else 0.
"""

import argparse
import asyncio
import contextlib
import importlib.metadata
import json
import os
import platform
import shlex
import signal
import socket
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from infctl.adapters.saved_kernel_log import SavedKernelLog
from infctl.config.xid_catalogue import load
from infctl.domain.errors import UsageError
from infctl.domain.gpu import devices
from infctl.domain.gpu.kernel.parse import concerns_gpu, parse
from infctl.domain.gpu.sample import CheckResult, NodeSample
from infctl.domain.gpu.start_check import occupied
from infctl_daemon.gpu import doctor_host, doctor_log, pci
from infctl_daemon.gpu.canary import CanaryResult, run_level2, run_level3
from infctl_daemon.gpu.doctor_checks import BAD, OK, UNKNOWN, DoctorCheck, gpu_checks, library_checks
from infctl_daemon.gpu.doctor_host import HostFacts, HostRoots
from infctl_daemon.gpu.doctor_sample import CHILD, NoSample, take_sample

DEADLINE = 30.0
CANARY_DEADLINE = 120.0
REPORTED_LINES = 500  # enough for several faults with their follow-ups, and few enough to read before sharing
STATE_DIR = Path("/var/lib/infctl/node")

OnProgress = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class DoctorOptions:
    """`canary` is the highest level to run (0, 2 or 3), with the interpreter `python`. Deadlines are in seconds."""

    deadline: float = DEADLINE
    kernel_log: Path = doctor_log.KMSG
    library: str = ""
    canary: int = 0
    python: str = sys.executable
    canary_deadline: float = CANARY_DEADLINE
    state_dir: Path = STATE_DIR
    roots: HostRoots = field(default_factory=HostRoots)
    child: Sequence[str] = CHILD
    env: Mapping[str, str] = field(default_factory=dict)  # more variables for the canaries


async def examine(options: DoctorOptions, on_progress: OnProgress, raw: dict[str, Any]) -> list[DoctorCheck]:
    """Run every check, those of the host first. `on_progress` reports each slow step; `raw` receives the readings."""
    facts = await asyncio.to_thread(doctor_host.collect, options.roots)
    general_checks = doctor_host.limit_checks(options.state_dir)
    others = pci.other_accelerators(options.roots.sys / "bus/pci/devices")
    raw.update(host=_host_report(facts, others), nvml=None, kernel_log=[], canaries=[])
    if others:
        message = f"NVML does not see {', '.join(others[:8])}; groups there serve without GPU health"
        general_checks.insert(0, DoctorCheck("other-accelerators", UNKNOWN, message))
    if not (facts.bus.gpus or facts.bus.switches or facts.driver or facts.nodes or options.library):
        passed = f"; {len(facts.bus.passed)} passed through to virtual machines" if facts.bus.passed else ""
        return [DoctorCheck("driver", UNKNOWN, f"no NVIDIA GPU on this host{passed}"), *general_checks]
    on_progress(f"querying the driver (up to {options.deadline:.0f} s)")
    answer = await take_sample(options.deadline, options.library, options.child)
    sample = answer if isinstance(answer, NodeSample) else None
    raw["nvml"] = asdict(sample) if sample else None
    checks = [doctor_host.driver_check(facts)]
    checks += library_checks(answer, facts.driver) if isinstance(answer, NodeSample) else [_no_sample_check(answer)]
    if sample is not None and sample.error == 0:
        checks.append(doctor_host.count_check(facts, sample))
    checks += [*doctor_host.manager_check(facts, sample), *doctor_host.holder_checks(facts)]
    on_progress("reading the kernel log")
    checks += await asyncio.to_thread(_check_kernel_log, options, sample, raw["kernel_log"])
    checks += general_checks
    for gpu in sample.gpus if sample else ():
        checks += gpu_checks(gpu, facts.pids)
    if options.canary:
        checks += await _run_canaries(options, sample, facts, on_progress, raw["canaries"])
    return checks


def _host_report(facts: HostFacts, others: list[str]) -> dict[str, Any]:
    try:
        binding = importlib.metadata.version("nvidia-ml-py")
    except importlib.metadata.PackageNotFoundError:
        binding = None
    return {
        "kernel": platform.release(),
        "machine": platform.machine(),
        "binding": binding,
        "module": facts.driver,
        "device_files": facts.nodes,
        "fabric_manager": facts.manager,
        "cuda_visible_devices": os.environ.get("CUDA_VISIBLE_DEVICES"),
        **{f"pci_{kind}": addresses for kind, addresses in (asdict(facts.bus) | {"others": others}).items()},
    }


def _no_sample_check(failure: NoSample) -> DoctorCheck:
    stuck = f" ({failure.stuck})" if failure.stuck else ""
    hint = "the driver is hung; check the kernel log, and expect to reboot the node" if failure.hung else ""
    return DoctorCheck("nvml", BAD if failure.hung else UNKNOWN, f"{failure.why}{stuck}", hint)


def _check_kernel_log(options: DoctorOptions, sample: NodeSample | None, raw: list[str]) -> list[DoctorCheck]:
    recent_lines: deque[str] = deque(maxlen=REPORTED_LINES)

    def remember_gpu_lines(lines: Iterable[str]) -> Iterator[str]:
        for line in lines:
            if concerns_gpu(line.encode()):
                recent_lines.append(line[:1024])
                yield line

    path = options.kernel_log
    warning = ""
    try:
        if path.is_file():
            with path.open("rb") as file:
                saved = SavedKernelLog(file, str(path))
                line_counts = doctor_log.count_lines(remember_gpu_lines(saved), parse)
                warning = saved.warning
        else:
            line_counts = doctor_log.count_lines(
                remember_gpu_lines(doctor_log.kernel_lines(path, time.monotonic() + options.deadline)), parse
            )
    except OSError as error:
        return [doctor_log.unreadable(path, error)]
    except UsageError as error:
        return [DoctorCheck("kernel-log", UNKNOWN, error.message, error.hint or "")]
    finally:
        raw.extend(recent_lines)
    checks = doctor_log.log_checks(line_counts, sample, load().of_line) if line_counts or not warning else []
    return [*checks, DoctorCheck("kernel-log", UNKNOWN, f"{path}: {warning}")] if warning else checks


async def _run_canaries(
    options: DoctorOptions,
    sample: NodeSample | None,
    facts: HostFacts,
    on_progress: OnProgress,
    raw: list[dict[str, Any]],
) -> list[DoctorCheck]:
    """Run the canaries on all GPUs, if all of them are idle."""
    name = f"canary-{options.canary}"
    if sample is None or sample.error or not sample.gpus:
        return [DoctorCheck(name, UNKNOWN, "skipped: NVML cannot tell whether the GPUs are free")]
    busy = _busy_reason(sample)
    addresses = {devices.of_gpu(gpu).name: gpu.pci for gpu in sample.gpus if gpu.uuid and not gpu.error}
    gpus = tuple(addresses)
    if facts.holders:
        busy = busy or "a process is stuck in the driver"
    if len(gpus) != len(sample.gpus):
        busy = busy or "some GPUs do not respond"
    checks = []
    for level in range(2, options.canary + 1):
        if level == 3 and any(gpu.mig for gpu in sample.gpus):
            busy = "NCCL cannot connect MIG instances"
        on_progress(f"running the level {level} canary on {len(gpus)} GPUs (up to {options.canary_deadline:.0f} s)")
        run = run_level2 if level == 2 else run_level3
        seconds = options.canary_deadline
        result = await run(options.python, gpus, seconds, busy=busy, env=options.env, setup=seconds)
        raw.append(asdict(result))
        checks += _canary_checks(result, addresses)
        if result.left:
            busy = "an earlier canary is stuck"
    return checks


def _busy_reason(sample: NodeSample) -> str:
    for device in devices.list_devices(sample.gpus):
        owners = (device.mig or device.gpu).owners
        if owners is None:
            return f"NVML does not report the processes on {device.gpu.pci}"
        if owners and occupied(device):
            return f"{device.gpu.pci} is in use by pid {owners[0].pid}"
    return ""


def _canary_checks(result: CanaryResult, pci: dict[str, str]) -> list[DoctorCheck]:
    name = f"canary-{result.level}"
    if result.answer is CheckResult.OK:
        operation = "products" if result.level == 2 else "sums"
        return [
            DoctorCheck(
                name, OK, f"all {operation} correct on {len(result.gpus)} GPUs in {result.took_ms / 1000:.1f} s"
            )
        ]
    message = result.why + (f"; {result.stuck}" if result.stuck else "")
    hint = "reset the GPU, then try again" if result.answer is CheckResult.BAD else ""
    if result.ambiguous:
        hint = "rule out the set-up first, for example with --env NCCL_P2P_DISABLE=1; then reset the GPU"
    if result.needs_torch and result.answer is CheckResult.UNKNOWN:
        hint = "set --python to an interpreter with torch, such as the engine's"
    gpus = [pci.get(gpu, "") for gpu in result.bad] if result.level == 2 else []
    return [DoctorCheck(name, result.answer, message, hint, gpu) for gpu in gpus or [""]]


def report(checks: list[DoctorCheck], took_ms: float, raw: dict[str, Any]) -> dict[str, Any]:
    """Build the --json report."""
    worst = next((answer for answer in (BAD, UNKNOWN) if any(c.answer is answer for c in checks)), OK)
    return {
        "host": socket.gethostname(),
        "answer": str(worst),
        "took_ms": round(took_ms, 1),
        "checks": [{**asdict(check), "answer": str(check.answer)} for check in checks],
        "raw": raw,
    }


async def _run(options: DoctorOptions, on_progress: OnProgress, raw: dict[str, Any]) -> list[DoctorCheck]:
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    return await examine(options, on_progress, raw)


def _parse_options(argv: Sequence[str] | None) -> tuple[DoctorOptions, bool]:
    parser = argparse.ArgumentParser(prog="infctl_daemon.gpu.doctor", description="Check this host's GPUs.")
    parser.add_argument("--json", action="store_true", help="print the report as JSON")
    parser.add_argument("--deadline", type=float, default=DEADLINE, help="seconds to wait for the driver")
    parser.add_argument("--kernel-log", type=Path, default=doctor_log.KMSG)
    parser.add_argument("--nvml-library", default="", help="path of libnvidia-ml.so.1")
    parser.add_argument("--canary", type=int, choices=(0, 2, 3), default=0)
    parser.add_argument("--canary-deadline", type=float, default=CANARY_DEADLINE, help="seconds for each level")
    parser.add_argument("--python", default=sys.executable, help="interpreter with torch, for the canaries")
    parser.add_argument("--env", action="append", default=[], metavar="NAME=VALUE", help="for the canaries")
    parser.add_argument("--state-dir", type=Path, default=STATE_DIR)
    # for tests: a directory with fake proc, sys and dev, and a replacement for the NVML child
    parser.add_argument("--root", type=Path, default=Path("/"), help=argparse.SUPPRESS)
    parser.add_argument("--child", type=shlex.split, default=CHILD, help=argparse.SUPPRESS)
    args = parser.parse_args(argv)
    roots = HostRoots(args.root / "proc", args.root / "sys", args.root / "dev")
    options = DoctorOptions(
        deadline=max(0.1, args.deadline),
        kernel_log=args.kernel_log,
        library=args.nvml_library,
        canary=args.canary,
        python=args.python,
        canary_deadline=max(0.1, args.canary_deadline),
        state_dir=args.state_dir,
        roots=roots,
        child=args.child,
        env=dict(pair.partition("=")[::2] for pair in args.env),
    )
    return options, args.json


def main(argv: Sequence[str] | None = None) -> int:
    options, as_json = _parse_options(argv)

    def show_progress(message: str) -> None:
        # the parent may have closed the pipe
        with contextlib.suppress(BrokenPipeError):
            sys.stderr.write(f"{message}\n")
            sys.stderr.flush()

    began = time.monotonic()
    raw: dict[str, Any] = {}
    try:
        checks = asyncio.run(_run(options, show_progress, raw))
    except asyncio.CancelledError:
        return 143
    document = report(checks, (time.monotonic() - began) * 1000.0, raw)
    if as_json:
        sys.stdout.write(json.dumps(document) + "\n")
    else:
        for check in document["checks"]:
            columns = (check["answer"], check["gpu"], check["check"], check["message"], check["hint"])
            sys.stdout.write("  ".join(column for column in columns if column) + "\n")
    return 1 if document["answer"] == BAD else 0


if __name__ == "__main__":
    sys.exit(main())
