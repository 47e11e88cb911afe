"""Finds what this machine offers: an interpreter with SGLang, and its GPUs."""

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
_FIND_HINT = "activate SGLang's environment, or name its interpreter with --python; --engine sim needs no SGLang"
_OLDEST_DRIVER = 580  # for CUDA 13, which SGLang's wheels use
_PID_NAMESPACE = "/proc/self/ns/pid"
_HOST_PID_NAMESPACE = 0xEFFFFFFC  # the kernel's fixed inode for it


class _NvmlLine(msgspec.Struct):
    error: int = 0
    text: str = ""
    sample: NodeSample | None = None


class SglangMissing(ConfigError):
    """No interpreter has SGLang, and infctl can install a build for this host."""

    reason = "EngineNotInstalled"
    hint = f"add --install, or {_FIND_HINT}"

    def __init__(self, message: str, *, for_cpu: bool) -> None:
        super().__init__(message)
        self.for_cpu = for_cpu


def find_python(requested_python: str, hardware: str) -> str:
    """Return the absolute path of the requested interpreter, or of the first that has SGLang. Raises ConfigError."""
    requested_python = os.path.expanduser(requested_python)
    if requested_python:
        tried = executables([os.path.join(requested_python, "bin", "python"), requested_python])
    else:
        tried = executables(candidates(for_cpu=hardware == "cpu"))
    if python := next(filter(has_sglang, tried), ""):
        return python
    message = f"SGLang is not installed in {', '.join(tried)}"
    if not tried:
        message = f"{requested_python or 'INFCTL_SGLANG_ENV'} is no interpreter"
    if hardware not in ("cpu", "cuda"):
        hint = _FIND_HINT
    elif requested_python:
        hint = "name an interpreter that has it, or replace --python with --install, and infctl installs SGLang"
    elif os.environ.get("INFCTL_SGLANG_ENV"):
        hint = "correct INFCTL_SGLANG_ENV, or unset it and add --install, and infctl installs SGLang"
    else:
        raise SglangMissing(message, for_cpu=hardware == "cpu")
    raise ConfigError(message, reason=SglangMissing.reason, hint=hint)


def check_driver(sample: NodeSample) -> None:
    """Raise ConfigError if the build that infctl installs could not run on this host's NVIDIA driver."""
    major = sample.driver.partition(".")[0]
    has_compatibility_package = "compat" in os.environ.get("LD_LIBRARY_PATH", "")
    if major.isdecimal() and int(major) < _OLDEST_DRIVER and not has_compatibility_package:
        raise ConfigError(
            f"SGLang is not installed, and its wheels need NVIDIA driver {_OLDEST_DRIVER}, not {sample.driver}",
            reason=SglangMissing.reason,
            hint="upgrade the driver, or name a build for CUDA 12 with --python or --image",
        )


def detect_hardware(sample: NodeSample) -> str:
    """Return "cuda", "rocm" or "cpu". A host whose NVIDIA driver is broken must not pass for one without GPUs."""
    if sample.gpus:
        return "cuda"
    if os.path.exists("/dev/kfd"):
        return "rocm"
    return "cuda" if os.path.exists("/dev/nvidiactl") else "cpu"


def list_blind_spots(sample: NodeSample) -> list[str]:
    """Return a line for each thing that the daemon cannot watch on this host with NVIDIA GPUs."""
    notes = []
    try:
        os.close(os.open("/dev/kmsg", os.O_RDONLY | os.O_NONBLOCK))
    except OSError as error:
        notes.append(
            f"cannot watch the kernel log ({error.strerror}), so only the Xid errors that NVML reports are seen"
        )
    if any(gpu.owners is None for gpu in sample.gpus):
        notes.append("cannot watch which process holds a GPU: NVML does not say")
    elif os.path.exists(_PID_NAMESPACE) and os.stat(_PID_NAMESPACE).st_ino != _HOST_PID_NAMESPACE:
        notes.append("cannot watch which process holds a GPU: in a container, NVML may give the host's pids")
    if not all(gpu.ecc_mode for gpu in sample.gpus):
        notes.append("cannot watch for memory errors on GPUs without ECC")
    return notes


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
