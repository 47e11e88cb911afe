"""Find the version of SGLang in a group's interpreter, without importing it, and check that it is supported."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import subprocess
import sys
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

from infctl.domain.engine.flags import count_of
from infctl.domain.errors import StartFailed
from infctl.store.records import GroupSpec

Version = tuple[int, ...]

OLDEST = (0, 5, 20)  # older ones lack /ready or flags that we pass
TESTED = ((0, 5, 23), (1, 0, 1))
SUPPORTED = "infctl supports SGLang " + " to ".join(".".join(map(str, version)) for version in TESTED)

_TOKENIZER_WORKERS_SINCE = (1, 0, 1)
_DEADLINE = 20.0
NOT_INSTALLED = 44
_QUERY = f"""
import importlib.metadata, importlib.util, sys
if importlib.util.find_spec("sglang") is None:
    sys.exit({NOT_INSTALLED})
found = importlib.metadata.distribution("sglang")
print(found.version, found.locate_file("sglang-" + found.version + ".dist-info"))
"""
# by interpreter and PYTHONPATH: the version, and its dist-info folder, which any upgrade removes
_cache: dict[tuple[str, str], tuple[str, Path]] = {}
_image_cache: dict[str, str] = {}


async def check(spec: GroupSpec, env: Mapping[str, str], warn: Callable[[str], None], **popen: Any) -> Version:
    """Return the version of SGLang that `spec` would start in `env`: () for the simulator, or if it is unknown.

    Call `warn` for a version that is unknown or untested. Raise StartFailed if SGLang is missing or too old.
    """
    if spec.engine != "sglang":
        return ()
    python = spec.python or sys.executable
    return _check_supported(spec, python, await asyncio.to_thread(_query_version, python, env, popen), warn)


async def check_image(
    spec: GroupSpec,
    image_id: str,
    run_code: Callable[[str], Awaitable[tuple[int | None, bytes]]],
    warn: Callable[[str], None],
) -> Version:
    """As `check`. `run_code` returns the exit code and output of Python code in the group's image."""
    assert spec.image is not None
    key = repr((image_id, spec.image, spec.env.get("PATH"), spec.env.get("PYTHONPATH")))
    if key not in _image_cache:
        code, out = await run_code(_QUERY)
        if code == NOT_INSTALLED:
            raise StartFailed(f"SGLang is not installed in {spec.image.name}; check spec.image and spec.python")
        if code == 0 and out.strip():
            _image_cache[key] = os.fsdecode(out.strip().splitlines()[-1]).partition(" ")[0]
    return _check_supported(spec, spec.image.name, _image_cache.get(key, ""), warn)


def _check_supported(spec: GroupSpec, python: str, text: str, warn: Callable[[str], None]) -> Version:
    number = re.match(r"\d+(\.\d+){1,2}", text)
    version = tuple(map(int, number[0].split("."))) if number else ()
    # also if the version is unknown, because the engine might be open to anyone
    if version < _TOKENIZER_WORKERS_SINCE and count_of(spec.engine_args, "--tokenizer-worker-num") > 1:
        raise StartFailed(
            f"--tokenizer-worker-num above 1 needs SGLang 1.0.1, and {python} has {text or 'an unknown version'}: "
            "older ones check no API key and lose aborts; upgrade SGLang or remove the flag",
            reason="EngineTooOld",
        )
    if not any(version):  # a build from a checkout without tags calls itself 0.0.0
        warn(f"cannot tell the version of SGLang in {python}; {SUPPORTED}")
        return ()
    if version < OLDEST:
        raise StartFailed(f"SGLang {text} in {python} is too old; {SUPPORTED}", reason="EngineTooOld")
    if not TESTED[0] <= version <= TESTED[1]:
        warn(f"SGLang {text} in {python} is {'newer' if version > TESTED[1] else 'older'} than tested; {SUPPORTED}")
    return version


def _query_version(python: str, env: Mapping[str, str], popen: Mapping[str, Any]) -> str:
    """Return the version in the package's metadata, or "" if the interpreter does not give one."""
    key = python, env.get("PYTHONPATH", "")
    if key in _cache and _cache[key][1].exists():
        return _cache[key][0]
    with contextlib.suppress(OSError, subprocess.TimeoutExpired):
        process = subprocess.run(
            [python, "-c", _QUERY], env=env, stdin=subprocess.DEVNULL, capture_output=True, timeout=_DEADLINE, **popen
        )
        if process.returncode == NOT_INSTALLED:
            raise StartFailed(f"SGLang is not installed in {python}; set spec.python to an interpreter that has it")
        if process.returncode == 0 and process.stdout.strip():
            text, _, folder = os.fsdecode(process.stdout.strip().splitlines()[-1]).partition(" ")
            if folder:
                _cache[key] = text, Path(folder)
                return text
    return ""
