"""Finds a Python interpreter that has SGLang, without importing SGLang."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

from infctl.client.local.sglang_install import SGLANG_VERSION, is_installed
from infctl.config.context import cache_home

_CHECK_TIMEOUT_S = 30.0
# A mere folder of that name in the working directory, such as a clone, has no origin.
_HAS_SGLANG = "import importlib.util, sys; sys.exit(not getattr(importlib.util.find_spec('sglang'), 'origin', None))"


def wanted_version() -> str:
    return os.environ.get("SGLANG") or SGLANG_VERSION


def environment_name(*, for_cpu: bool) -> str:
    return f"sglang-{wanted_version()}{'' if for_cpu else '-cuda'}"


def cached_environment(*, for_cpu: bool) -> Path:
    """Return where `serve --install` puts SGLang. `make sglang` installs the build for CPUs."""
    return cache_home() / environment_name(for_cpu=for_cpu)


def sglang_python() -> Path:
    """Return the interpreter of INFCTL_SGLANG_ENV, else that of the cached build for CPUs."""
    return Path(os.environ.get("INFCTL_SGLANG_ENV") or cached_environment(for_cpu=True)) / "bin" / "python"


def candidates(*, for_cpu: bool = True) -> Iterator[str]:
    """Yield the places to look in, those that the user chose first."""
    if os.environ.get("INFCTL_SGLANG_ENV"):
        yield str(sglang_python())
        return
    for variable in ("VIRTUAL_ENV", "CONDA_PREFIX"):
        if folder := os.environ.get(variable):
            yield os.path.join(folder, "bin", "python")
    if script := shutil.which("sglang"):
        yield str(Path(script).resolve().with_name("python"))
    yield from ("python", "python3", sys.executable)
    if is_installed(cached := cached_environment(for_cpu=for_cpu)):
        yield str(cached / "bin" / "python")


def executables(names: Iterable[str]) -> list[str]:
    """Return the absolute paths of those that exist. Links are kept: a virtual environment's interpreter is one."""
    return list(dict.fromkeys(os.path.abspath(path) for name in names if (path := shutil.which(name))))


def has_sglang(python: str) -> bool:
    try:
        argv = [python, "-c", _HAS_SGLANG]
        return not subprocess.run(
            argv, stdin=subprocess.DEVNULL, capture_output=True, timeout=_CHECK_TIMEOUT_S
        ).returncode
    except OSError, subprocess.TimeoutExpired:
        return False
