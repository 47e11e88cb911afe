"""Finds a Python interpreter that has SGLang, without importing SGLang."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

from infctl.config.context import cache_home

SGLANG_VERSION = "1.0.1"

_CHECK_TIMEOUT_S = 30.0
_HAS_SGLANG = "import importlib.util, sys; sys.exit(importlib.util.find_spec('sglang') is None)"


def sglang_python() -> Path:
    """Return the interpreter of INFCTL_SGLANG_ENV, else the one that `make sglang` installs for version $SGLANG."""
    built = cache_home() / f"sglang-{os.environ.get('SGLANG') or SGLANG_VERSION}"
    return Path(os.environ.get("INFCTL_SGLANG_ENV") or built) / "bin" / "python"


def candidates() -> Iterator[str]:
    """Yield the places to look in, those that the user chose first."""
    if not os.environ.get("INFCTL_SGLANG_ENV"):
        for variable in ("VIRTUAL_ENV", "CONDA_PREFIX"):
            if folder := os.environ.get(variable):
                yield os.path.join(folder, "bin", "python")
        if script := shutil.which("sglang"):
            yield str(Path(script).resolve().with_name("python"))
        yield from ("python", "python3", sys.executable)
    yield str(sglang_python())


def executables(names: Iterable[str]) -> list[str]:
    """Return the absolute paths of those that exist. Links are kept: a virtual environment's interpreter is one."""
    return list(dict.fromkeys(os.path.abspath(path) for name in names if (path := shutil.which(name))))


def has_sglang(python: str) -> bool:
    try:
        argv = [python, "-c", _HAS_SGLANG]
        return not subprocess.run(
            argv, stdin=subprocess.DEVNULL, capture_output=True, timeout=_CHECK_TIMEOUT_S
        ).returncode
    except (OSError, subprocess.TimeoutExpired):
        return False
