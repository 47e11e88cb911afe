"""Checks what SGLang needs of this host, and chooses its Python, before gigabytes are downloaded.

SGLang and its libraries compile kernels while an engine starts, so a missing compiler would show only then.
Like `sglang_install`, this module has no dependencies.
"""

import glob
import json
import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from infctl.domain.errors import ConfigError

_PYTHONS = ("3.12", "3.11")  # SGLang needs 3.11, and pins an outlines whose core has no wheel after 3.12
_OLDEST_GLIBC = (2, 34)  # the wheels are manylinux_2_34
_CUDA = 13  # that of the wheels
_CHOSEN_PYTHON = "INFCTL_SGLANG_PYTHON"
_UV_PYTHONS = "/opt/python"
_DEFAULT_CUDA = "/usr/local/cuda"
_SERVICE_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"  # systemd's
_PRIVATE_FOLDERS = ("/home", "/root", "/tmp", "/var/tmp")  # services must not depend on these
_DEADLINE = 30.0  # each probe takes a fraction of a second on an idle host
_DESCRIBE_PYTHON = """
import importlib.util, json, os, sys, sysconfig
print(json.dumps([
    os.path.realpath(sys._base_executable),
    "%d.%d" % sys.version_info[:2],
    importlib.util.find_spec("ensurepip") is not None,
    os.path.exists(os.path.join(sysconfig.get_path("include"), "Python.h")),
]))
"""


@dataclass(frozen=True, slots=True)
class Python:
    """An interpreter outside any virtual environment."""

    path: str
    version: str
    has_ensurepip: bool
    has_headers: bool


@dataclass(frozen=True, slots=True)
class _Lack:
    what: str
    remedy: str


def check_toolchain(warn: Callable[[str], None], *, for_cpu: bool, for_services: bool) -> Python:
    """Return the interpreter to install with. Raises ConfigError, which lists all that is missing.

    `for_services`: engines will run as another user, and without this shell's variables.
    """
    env = {"PATH": _SERVICE_PATH} if for_services else os.environ
    compiles = for_services or not for_cpu  # for a trial on the CPU, `serve` turns compiling off if it must
    python = _choose_python(needs_headers=compiles, for_services=for_services)
    lacks = [python] if isinstance(python, _Lack) else []
    lacks += _check_glibc()
    if compiles:
        lacks += _check_compiler(env, warn)
    if not for_cpu:
        lacks += _check_cuda(env, warn)
    if isinstance(python, Python) and not lacks:
        return python
    raise ConfigError(
        f"SGLang needs what this host lacks: {'; '.join(lack.what for lack in lacks)}",
        reason="ToolchainMissing",
        hint="\n".join(lack.remedy for lack in lacks),
    )


def _choose_python(*, needs_headers: bool, for_services: bool) -> Python | _Lack:
    lack = None
    for python in _list_pythons():
        if python.version not in _PYTHONS or (for_services and not _is_public(Path(python.path))):
            continue
        name = f"python{python.version}"
        has_venv = python.has_ensurepip or shutil.which("uv")
        has_headers = python.has_headers or not needs_headers
        if has_venv and has_headers:
            return python
        missing = " and ".join([*([] if has_venv else ["venv"]), *([] if has_headers else ["Python.h"])])
        remedy = f"apt-get install {name}-venv {name}-dev, or dnf install {name}-devel"
        lack = lack or _Lack(f"{missing} for {python.path}", remedy)
    what = f"Python {' or '.join(sorted(_PYTHONS))}"
    if for_services:
        what += " that all users can run, outside any home"
    if os.environ.get(_CHOSEN_PYTHON):
        return lack or _Lack(what, f"correct or unset {_CHOSEN_PYTHON}")
    name = f"python{_PYTHONS[0]}"
    return lack or _Lack(
        what,
        f"apt-get install {name}-venv {name}-dev, or dnf install {name}-devel; if the distribution has none: "
        f"uv python install --install-dir {_UV_PYTHONS} {_PYTHONS[0]}",
    )


def _list_pythons() -> Iterator[Python]:
    folders = [*os.get_exec_path(), *_SERVICE_PATH.split(":"), *sorted(glob.glob(f"{_UV_PYTHONS}/*/bin"))]
    paths = [f"{folder}/python{version}" for version in _PYTHONS for folder in folders]
    chosen = os.environ.get(_CHOSEN_PYTHON)
    for path in dict.fromkeys(filter(None, map(shutil.which, [chosen] if chosen else paths))):
        try:
            yield Python(*json.loads(_run([path, "-I", "-c", _DESCRIBE_PYTHON], os.environ) or ""))
        except ValueError, TypeError:  # such as a shim of pyenv for a version that is not selected
            continue


def _is_public(path: Path) -> bool:
    is_private = any(path.is_relative_to(folder) for folder in _PRIVATE_FOLDERS)
    return not is_private and all(part.stat().st_mode & 0o001 for part in (path, *path.parents))


def _check_glibc() -> Iterator[_Lack]:
    try:
        found = os.confstr("CS_GNU_LIBC_VERSION") or ""
    except ValueError, OSError:
        found = ""
    if tuple(map(int, re.findall(r"\d+", found)[:2])) < _OLDEST_GLIBC:
        yield _Lack(
            f"glibc {_OLDEST_GLIBC[0]}.{_OLDEST_GLIBC[1]} (it has {found or 'another C library'})",
            "use Debian 12, Ubuntu 22.04, RHEL 9 or later, or run SGLang from an image with --image",
        )


def _check_compiler(env: Mapping[str, str], warn: Callable[[str], None]) -> Iterator[_Lack]:
    argv = [*shlex.split(env.get("CXX") or "c++"), "-std=c++20", "-fsyntax-only", "-x", "c++", "-"]
    if _run(argv, env, "#include <concepts>\nstatic_assert(std::integral<int>);\n") is None:
        yield _Lack("a C++20 compiler", "apt-get install g++, or dnf install gcc-c++")
    elif _run(argv, env, "#include <openssl/sha.h>\n") is None:
        warn("warning: a KV store needs OpenSSL's headers: apt-get install libssl-dev, or dnf install openssl-devel")


def _check_cuda(env: Mapping[str, str], warn: Callable[[str], None]) -> Iterator[_Lack]:
    """FlashInfer and DeepGEMM do not find the nvcc that pip installs, and its wheel has no libcudart.so to link."""
    on_path = shutil.which("nvcc", path=env.get("PATH"))
    named = env.get("CUDA_HOME") or env.get("CUDA_PATH")
    homes = (
        [Path(named)] if named else [*([Path(on_path).resolve().parents[1]] if on_path else []), Path(_DEFAULT_CUDA)]
    )
    for home in homes:
        has_library = any(any(home.glob(f"{folder}/libcudart.so")) for folder in ("lib64", "lib/*-linux-gnu"))
        banner = _run([str(home / "bin/nvcc"), "--version"], env) if has_library else None
        if release := re.search(r"release (\d+)", banner or ""):
            if int(release[1]) < _CUDA:
                warn(f"warning: {home} has CUDA {release[1]}, and SGLang's wheels are built for CUDA {_CUDA}")
            return
    yield _Lack(
        f"the CUDA toolkit (bin/nvcc and lib64/libcudart.so in {homes[-1]})",
        f"install cuda-toolkit-{_CUDA}-0 from NVIDIA's repository; the driver alone is not enough",
    )


def _run(argv: list[str], env: Mapping[str, str], stdin: str = "") -> str | None:
    """Return the output, or None if the command fails."""
    try:
        return subprocess.run(
            argv, input=stdin, env=env, capture_output=True, errors="replace", timeout=_DEADLINE, check=True
        ).stdout
    except OSError, subprocess.SubprocessError:
        return None
