"""Finds the version and the features of SGLang in a group's interpreter, without importing it."""

import asyncio
import contextlib
import os
import re
import subprocess
import sys
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, NamedTuple

from infctl.domain.engine.flags import count_of
from infctl.domain.errors import StartFailed
from infctl.store.records.cluster import GroupSpec

Version = tuple[int, ...]

OLDEST = (0, 5, 20)  # older ones lack /ready or flags that we pass
TESTED = ((0, 5, 23), (1, 0, 1))
SUPPORTED = "infctl supports SGLang " + " to ".join(".".join(map(str, version)) for version in TESTED)

_TOKENIZER_WORKERS_SINCE = (1, 0, 1)
_DEADLINE = 20.0
NOT_INSTALLED = 44

# Nightly and vendor builds have any version, so these are looked up in the source: files below `srt`, and a pattern.
FEATURES = {
    "ready": ("entrypoints/http_server.py", r'"/ready"'),
    "keys_in_workers": ("entrypoints/http_server.py", r"^add_api_key_middleware\("),
    "local_media_flag": ("arg_groups/fields/*.py", r"^    allow_local_media_files:"),
    "kv_events": ("disaggregation/kv_events.py", r"^    bind: "),
    "kv_store": ("mem_cache/hicache_storage.py", r"l3_page_span"),
    "checkpoint_levels": ("arg_groups/fields/*.py", r"^    hybrid_cache_checkpoints_level:"),
}
_OPTIONAL_FEATURES = {
    "local_media_flag": "the flag that forbids local media files",
    "kv_events": "KV events",
    "kv_store": "the KV store",
}
_QUERY = f"""
import importlib.metadata, importlib.util, pathlib, re, sys
package = importlib.util.find_spec("sglang")
if package is None or package.origin is None:
    sys.exit({NOT_INSTALLED})
features = [
    name
    for name, (files, pattern) in {FEATURES!r}.items()
    for folder in package.submodule_search_locations or ()
    for file in pathlib.Path(folder, "srt").glob(files)
    if re.search(pattern.encode(), file.read_bytes(), re.MULTILINE)
]
print("features:", *features)
try:
    found = importlib.metadata.distribution("sglang")
    print(found.version, found.locate_file("sglang-" + found.version + ".dist-info"))
except importlib.metadata.PackageNotFoundError:
    print("unknown")
"""


class Build(NamedTuple):
    """`version` is () for the simulator, or if it is unknown. `features` are keys of `FEATURES`."""

    version: Version = ()
    features: tuple[str, ...] = ()


class _Answer(NamedTuple):
    """What the query printed. Any upgrade removes the `dist_info` folder."""

    version: str = ""
    dist_info: str = ""
    features: tuple[str, ...] = ()


_SIMULATOR = Build(features=("kv_events", "kv_store", "checkpoint_levels"))
_cache: dict[tuple[str, str], _Answer] = {}  # by interpreter and PYTHONPATH
_image_cache: dict[str, _Answer] = {}


def _parse_answer(output: bytes) -> _Answer:
    lines = ["", "", *os.fsdecode(output).strip().splitlines()]  # a wrapper may print something first
    version, _, dist_info = lines[-1].partition(" ")
    return _Answer(version, dist_info, tuple(lines[-2].split()[1:]))


async def check(spec: GroupSpec, env: Mapping[str, str], warn: Callable[[str], None], **popen: Any) -> Build:
    """Return the build that `spec` would start in `env`.

    Call `warn` for a version that is unknown or untested. Raise StartFailed if SGLang is missing or too old.
    """
    if spec.engine != "sglang":
        return _SIMULATOR
    python = spec.python or sys.executable
    return _check_supported(spec, python, await asyncio.to_thread(_query_version, python, env, popen), warn)


async def check_image(
    spec: GroupSpec,
    image_id: str,
    run_code: Callable[[str], Awaitable[tuple[int | None, bytes]]],
    warn: Callable[[str], None],
) -> Build:
    """As `check`. `run_code` returns the exit code and output of Python code in the group's image."""
    assert spec.image is not None
    key = repr((image_id, spec.image, spec.env.get("PATH"), spec.env.get("PYTHONPATH")))
    if key not in _image_cache:
        code, out = await run_code(_QUERY)
        if code == NOT_INSTALLED:
            raise StartFailed(f"SGLang is not installed in {spec.image.name}; check spec.image and spec.python")
        if code == 0 and out.strip():
            _image_cache[key] = _parse_answer(out)
    return _check_supported(spec, spec.image.name, _image_cache.get(key, _Answer()), warn)


def _check_supported(spec: GroupSpec, python: str, answer: _Answer, warn: Callable[[str], None]) -> Build:
    text = answer.version
    number = re.match(r"\d+(\.\d+){1,2}", text)
    version = tuple(map(int, number[0].split("."))) if number else ()
    # a later release may check keys in another way, but not stop checking them
    has_keys_in_workers = "keys_in_workers" in answer.features or version >= _TOKENIZER_WORKERS_SINCE
    if not has_keys_in_workers and count_of(spec.engine_args, "--tokenizer-worker-num") > 1:
        raise StartFailed(
            f"--tokenizer-worker-num above 1 needs SGLang 1.0.1, and {python} has {text or 'an unknown version'}: "
            "older ones check no API key and lose aborts; upgrade SGLang or remove the flag",
            reason="EngineTooOld",
        )
    missing = [name for feature, name in _OPTIONAL_FEATURES.items() if feature not in answer.features]
    advice = f"it runs without {', '.join(missing)}; {SUPPORTED}" if missing else SUPPORTED
    if not any(version):  # a build from a checkout without tags calls itself 0.0.0
        warn(f"cannot tell the version of SGLang in {python}; {advice}")
        return Build((), answer.features)
    if version < OLDEST and "ready" not in answer.features:
        raise StartFailed(f"SGLang {text} in {python} is too old; {SUPPORTED}", reason="EngineTooOld")
    if not TESTED[0] <= version <= TESTED[1]:
        warn(f"SGLang {text} in {python} is {'newer' if version > TESTED[1] else 'older'} than tested; {advice}")
    return Build(version, answer.features)


def _query_version(python: str, env: Mapping[str, str], popen: Mapping[str, Any]) -> _Answer:
    key = python, env.get("PYTHONPATH", "")
    if key in _cache and os.path.exists(_cache[key].dist_info):
        return _cache[key]
    with contextlib.suppress(OSError, subprocess.TimeoutExpired):
        process = subprocess.run(
            [python, "-c", _QUERY], env=env, stdin=subprocess.DEVNULL, capture_output=True, timeout=_DEADLINE, **popen
        )
        if process.returncode == NOT_INSTALLED:
            raise StartFailed(f"SGLang is not installed in {python}; set spec.python to an interpreter that has it")
        if process.returncode == 0 and process.stdout.strip():
            _cache[key] = _parse_answer(process.stdout)
            return _cache[key]
    return _Answer()
