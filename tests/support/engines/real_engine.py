"""Locates the SGLang that `make sglang` installs, and makes it start faster in tests."""

import os
import shlex
import subprocess
from pathlib import Path

import pytest

from infctl.client.local.interpreter import sglang_python
from infctl.config.context import cache_home
from tests.support.needs import need

SGLANG_PYTHON = sglang_python()
SGLANG_MODEL = cache_home() / "models" / "tiny-llama"
MOONCAKE = cache_home() / "mooncake"
REAL_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


def need_sglang() -> None:
    """Skip the test if SGLang is not installed. In CI, fail it."""
    installed = SGLANG_PYTHON.exists() and (SGLANG_MODEL / "config.json").exists()
    need("" if installed else "SGLang is not installed: run `make sglang`")


def is_sglang_0() -> bool:
    return any(SGLANG_PYTHON.parents[1].glob("lib/python*/site-packages/sglang-0.*.dist-info"))


def need_sglang_1() -> None:
    """As `need_sglang`, and skip the test on SGLang 0.5."""
    need_sglang()
    if is_sglang_0():
        pytest.skip("needs SGLang 1.0")


def need_mooncake() -> None:
    """Skip the test if SGLang or Mooncake is not installed. In CI, fail it."""
    need_sglang()
    missing = subprocess.call([SGLANG_PYTHON, "-c", "import mooncake.engine"], env={"PYTHONPATH": str(MOONCAKE)})
    need("Mooncake does not load: run `make mooncake`" if missing else "")


def fast_start(*, fork: bool = True, torch_compile: bool = False, architecture: str = "llama") -> dict[str, str]:
    """Return the environment in which SGLang imports only one architecture and uses one thread per rank."""
    models = SGLANG_PYTHON.parents[1].glob("lib/python*/site-packages/sglang/srt/models/*.py")
    return {
        "SGLANG_DISABLED_MODEL_ARCHS": ",".join(model.stem for model in models if model.stem != architecture),
        "OMP_NUM_THREADS": "1",  # idle OpenMP threads spin, and the ranks already fill both cores
        "TORCH_EXTENSIONS_DIR": str(cache_home() / "torch-extensions"),  # or each test's new home compiles them again
        "TORCHDYNAMO_DISABLE": "0" if torch_compile else "1",
        **({"PYTHONPATH": str(Path(__file__).with_name("sglang_site"))} if fork else {}),
    }


def fast_python(folder: Path, *, fork: bool, pairs: bool = False, architecture: str = "llama") -> Path:
    """Write an environment whose interpreter starts SGLang faster, and return the interpreter.

    With `pairs` it also has Mooncake, and compiles nothing.
    """
    env = fast_start(fork=fork, torch_compile=not pairs and architecture == "llama", architecture=architecture)
    if pairs:
        env["PYTHONPATH"] += f"{os.pathsep}{MOONCAKE}"
    path = f'PYTHONPATH={shlex.quote(env.pop("PYTHONPATH"))}:"$PYTHONPATH"' if fork else ""  # the plugin is on it
    variables = [f"{name}={value}" for name, value in env.items()]
    python = folder / "bin" / "python"
    python.parent.mkdir(parents=True)
    python.write_text(f'#!/bin/sh\nexec env {path} {shlex.join([*variables, str(SGLANG_PYTHON)])} "$@"\n')
    python.chmod(0o755)
    return python
