"""Finds what this machine offers: an interpreter with SGLang, and its GPUs."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import threading

import msgspec

from infctl.client.local.interpreter import candidates, executables, has_sglang
from infctl.domain.errors import ConfigError
from infctl.domain.gpu.sample import NodeSample

_DEADLINE = 30.0


class _NvmlLine(msgspec.Struct):
    error: int = 0
    text: str = ""
    sample: NodeSample | None = None


def find_python(requested_python: str) -> str:
    """Return the absolute path of `given`, or of the first interpreter that has SGLang. Raises ConfigError."""
    requested_python = os.path.expanduser(requested_python)
    tried = executables(
        [os.path.join(requested_python, "bin", "python"), requested_python] if requested_python else candidates()
    )
    if python := next(filter(has_sglang, tried), ""):
        return python
    raise ConfigError(
        f"SGLang is not installed in {', '.join(tried)}"
        if tried
        else f"{requested_python or 'INFCTL_SGLANG_ENV'} is no interpreter",
        reason="EngineNotInstalled",
        hint="activate SGLang's environment, or name its interpreter with --python; --engine sim needs no SGLang",
    )


def sample_gpus() -> NodeSample:
    """Ask NVML in a child process, because a driver can hang. Without an answer, `error_text` says why."""
    argv = [sys.executable, "-P", "-m", "infctl_daemon.gpu.nvml_child"]
    child = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    answers: list[_NvmlLine] = []

    def read() -> None:
        assert child.stdout is not None
        with child.stdout, contextlib.suppress(msgspec.MsgspecError):
            for raw in child.stdout:
                line = msgspec.json.decode(raw, type=_NvmlLine)
                if line.sample or line.error:
                    return answers.append(line)

    reader = threading.Thread(target=read, daemon=True)
    reader.start()
    try:
        reader.join(_DEADLINE)
    finally:
        assert child.stdin is not None
        child.stdin.close()  # makes it exit
        with contextlib.suppress(subprocess.TimeoutExpired):
            child.wait(1.0)
    answer = answers[0] if answers else _NvmlLine(text="NVML does not answer")
    return answer.sample or NodeSample(at=0.0, error_text=answer.text)
