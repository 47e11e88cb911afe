"""Runs the host doctor as a subprocess and parses its report. Needs no cluster.

The doctor has its own timeouts; if it hangs anyway, it is terminated and then killed.
"""

from __future__ import annotations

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
_SLACK = 60.0  # seconds for reading the kernel log, killing stuck checks and a slow start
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
        words = [sys.executable, "-m", MODULE, "--json", "--deadline", f"{self.deadline:g}"]
        if self.canary:
            words += ["--canary", str(self.canary), "--canary-deadline", f"{self.canary_deadline:g}"]
        for flag, value in (
            ("--python", self.python),
            ("--kernel-log", self.kernel_log),
            ("--nvml-library", self.library),
            ("--state-dir", self.state_dir),
        ):
            if value:
                words.append(f"{flag}={value}")
        return [*words, *self.more]

    @property
    def limit(self) -> float:
        """The overall timeout in seconds. A level may take two rounds, each with as long again for importing torch."""
        return 2 * self.deadline + 4 * self.canary_deadline * max(0, self.canary - 1) + _SLACK


async def examine(
    request: DoctorOptions, on_progress: Callable[[str], None] = lambda _: None, after: float = 0.0
) -> HostReport:
    """Run the doctor; `on_progress` receives the name of each step that takes longer than `after` seconds.

    Raises DeadlineExceeded, or InfctlError if there is no report.
    """
    try:
        process = await asyncio.create_subprocess_exec(
            *request.argv(),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            limit=_MAX_BYTES,
        )
    except OSError as error:
        raise InfctlError(f"cannot start the doctor: {error.strerror or error}", reason="NoDoctor") from None
    assert process.stdout is not None and process.stderr is not None
    last: list[str] = []
    try:
        async with asyncio.timeout(request.limit):
            talk = asyncio.ensure_future(_report_progress(process.stderr, on_progress, after, last))
            out = await _read_all(process.stdout)
            await talk
            code = await process.wait()
    except TimeoutError:
        raise DeadlineExceeded(
            f"no report after {request.limit:.0f} s",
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
    return read(out, code, last[-1] if last else "")


async def _read_all(stdout: asyncio.StreamReader) -> bytes:
    """Read stdout to its end, up to a size limit."""
    out = b""
    while len(out) < _MAX_BYTES and (part := await stdout.read(_MAX_BYTES - len(out))):
        out += part
    return out


async def _report_progress(
    stderr: asyncio.StreamReader, on_progress: Callable[[str], None], after: float, last: list[str]
) -> None:
    loop = asyncio.get_running_loop()
    waiting: asyncio.TimerHandle | None = None
    try:
        while raw := await stderr.readline():
            last[:] = [raw.decode(errors="replace").strip()[:300]]
            if waiting is not None:
                waiting.cancel()
            waiting = loop.call_later(after, on_progress, last[0])
    finally:
        if waiting is not None:
            waiting.cancel()


def read(out: bytes, code: int, last: str = "") -> HostReport:
    """Parse the doctor's output; unrecognised results become `unknown`."""
    try:
        made: Any = json.loads(out)
        checks = tuple(
            HostCheck(
                str(each["check"]),
                each["answer"] if each["answer"] in ANSWERS else "unknown",
                str(each["message"]),
                str(each.get("hint", "")),
                str(each.get("gpu", "")),
            )
            for each in made["checks"]
        )
        return HostReport(
            str(made["host"]), str(made["answer"]), float(made["took_ms"]), checks, dict(made.get("raw", {}))
        )
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        how = f"exit code {code}" if code >= 0 else f"signal {-code}"
        raise InfctlError(
            f"the doctor produced no report ({how}){f': {last}' if last else ''}",
            reason="NoReport",
            hint=f"run {os.path.basename(sys.executable)} -m {MODULE} to see its output",
        ) from None
