"""Runs the host doctor as a subprocess and parses its report. Needs no cluster.

The doctor has its own timeouts; if it hangs anyway, it is terminated and then killed.
"""

import asyncio
import contextlib
import json
import os
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from infctl.domain.errors import DeadlineExceeded, InfctlError

MODULE = "infctl_daemon.gpu.doctor"
ANSWERS = ("ok", "bad", "unknown")
_SLACK_S = 60.0  # seconds for reading the kernel log, killing stuck checks and a slow start
_MAX_BYTES = 4 * 2**20


@dataclass(frozen=True, slots=True)
class HostCheck:
    """One check; `gpu` is a PCI address, "" for the host."""

    check: str
    answer: str
    message: str
    hint: str = ""
    gpu: str = ""


@dataclass(frozen=True, slots=True)
class HostReport:
    host: str
    answer: str
    took_ms: float
    checks: tuple[HostCheck, ...] = ()
    raw: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class DoctorOptions:
    """Timeouts are in seconds. `canary` is level 0, 2 or 3, each with its own timeout. Empty strings mean defaults."""

    deadline: float = 30.0
    canary: int = 0
    canary_deadline: float = 120.0
    python: str = ""
    kernel_log: str = ""
    library: str = ""
    state_dir: str = ""
    more: Sequence[str] = field(default=())

    def argv(self) -> list[str]:
        argv = [sys.executable, "-m", MODULE, "--json", "--deadline", f"{self.deadline:g}"]
        if self.canary:
            argv += ["--canary", str(self.canary), "--canary-deadline", f"{self.canary_deadline:g}"]
        for flag, value in (
            ("--python", self.python),
            ("--kernel-log", self.kernel_log),
            ("--nvml-library", self.library),
            ("--state-dir", self.state_dir),
        ):
            if value:
                argv.append(f"{flag}={value}")
        return [*argv, *self.more]

    @property
    def limit(self) -> float:
        """The overall timeout in seconds. A level may take two rounds, each with as long again for importing torch."""
        return 2 * self.deadline + 4 * self.canary_deadline * max(0, self.canary - 1) + _SLACK_S


async def examine(
    options: DoctorOptions, on_progress: Callable[[str], None] = lambda _: None, slow_after: float = 0.0
) -> HostReport:
    """Run the doctor; `on_progress` receives the name of each step that takes longer than `slow_after` seconds.

    Raises DeadlineExceeded, or InfctlError if there is no report.
    """
    try:
        process = await asyncio.create_subprocess_exec(
            *options.argv(),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            limit=_MAX_BYTES,
        )
    except OSError as error:
        raise InfctlError(f"cannot start the doctor: {error.strerror or error}", reason="NoDoctor") from None
    assert process.stdout is not None and process.stderr is not None
    last_line: list[str] = []
    try:
        async with asyncio.timeout(options.limit):
            progress_task = asyncio.ensure_future(_report_progress(process.stderr, on_progress, slow_after, last_line))
            out = await _read_all(process.stdout)
            await progress_task
            code = await process.wait()
    except TimeoutError:
        raise DeadlineExceeded(
            f"no report after {options.limit:.0f} s",
            hint="an uninterruptible call is hanging on this host; check /proc/driver/nvidia and the disks",
        ) from None
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                # on SIGTERM it stops its own children
                process.terminate()
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(process.wait(), 10.0)
                if process.returncode is None:
                    process.kill()
    return read(out, code, last_line[-1] if last_line else "")


async def _read_all(stdout: asyncio.StreamReader) -> bytes:
    """Read stdout to its end, up to a size limit."""
    out = b""
    while len(out) < _MAX_BYTES and (part := await stdout.read(_MAX_BYTES - len(out))):
        out += part
    return out


async def _report_progress(
    stderr: asyncio.StreamReader, on_progress: Callable[[str], None], slow_after: float, last_line: list[str]
) -> None:
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle | None = None
    try:
        while raw := await stderr.readline():
            last_line[:] = [raw.decode(errors="replace").strip()[:300]]
            if timer is not None:
                timer.cancel()
            timer = loop.call_later(slow_after, on_progress, last_line[0])
    finally:
        if timer is not None:
            timer.cancel()


def read(out: bytes, code: int, last_line: str = "") -> HostReport:
    """Parse the doctor's output; unrecognised results become `unknown`."""
    try:
        report: Any = json.loads(out)
        checks = tuple(
            HostCheck(
                str(check["check"]),
                check["answer"] if check["answer"] in ANSWERS else "unknown",
                str(check["message"]),
                str(check.get("hint", "")),
                str(check.get("gpu", "")),
            )
            for check in report["checks"]
        )
        return HostReport(
            str(report["host"]), str(report["answer"]), float(report["took_ms"]), checks, dict(report.get("raw", {}))
        )
    except ValueError, KeyError, TypeError, AttributeError, RecursionError:
        exit_status = f"exit code {code}" if code >= 0 else f"signal {-code}"
        raise InfctlError(
            f"the doctor produced no report ({exit_status}){f': {last_line}' if last_line else ''}",
            reason="NoReport",
            hint=f"run {os.path.basename(sys.executable)} -m {MODULE} to see its output",
        ) from None
