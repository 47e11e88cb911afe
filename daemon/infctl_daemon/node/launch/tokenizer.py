"""Gives gateways a tokenizer.json for a model that ships none, converted once by the engine's own interpreter."""

from __future__ import annotations

import hashlib
import subprocess
import sys
import threading
from collections.abc import Mapping
from pathlib import Path

from infctl.domain.engine.flags import spells, value_of
from infctl.domain.engine.hub import needed_files, weight_files
from infctl.domain.errors import StartFailed
from infctl.store.records import GroupSpec
from infctl_daemon.engine import tokenizer_child
from infctl_daemon.engine.digests import file_digest
from infctl_daemon.proc.engine_user import EngineUser, popen_as
from infctl_daemon.proc.state_file import write_durably

DEADLINE = 300.0
KEPT = 16
_converting = threading.Lock()


def tokenizer_for(spec: GroupSpec, folder: Path, env: Mapping[str, str], user: EngineUser | None) -> str:
    """Return `spec.tokenizer`, or a converted file in `folder` if one is needed. Blocking. Raises StartFailed."""
    model = Path(spec.model_path)
    complete = (model / "tokenizer.json").exists() or not (model / "config.json").exists()
    if spec.tokenizer or spec.engine != "sglang" or complete:
        return spec.tokenizer
    options = [value_of(spec.engine_args, "--tokenizer-mode") or "auto"]
    options += ["trust"] * any(spells(word, "--trust-remote-code") for word in spec.engine_args)
    names = [path.name for path in model.iterdir() if path.is_file()]
    sources = [
        (name, file_digest(model / name)) for name in sorted({*needed_files(names)} - {*weight_files(names, "")})
    ]
    path = folder / f"{hashlib.sha256(repr((options, sources)).encode()).hexdigest()}.json"
    with _converting:
        if not path.exists():
            write_durably(path, _convert(spec, options, env, user))
        path.touch()
        for old in sorted(folder.glob("*.json"), key=lambda one: one.stat().st_mtime)[:-KEPT]:
            old.unlink()
    return str(path)


def _convert(spec: GroupSpec, options: list[str], env: Mapping[str, str], user: EngineUser | None) -> bytes:
    source = Path(tokenizer_child.__file__).read_text()  # the engines' user may be unable to read our files
    argv = [spec.python or sys.executable, "-c", source, spec.model_path, *options]
    try:
        done = subprocess.run(
            argv, env=env, cwd="/", stdin=subprocess.DEVNULL, capture_output=True, timeout=DEADLINE, **popen_as(user)
        )
        if done.returncode == 0:
            return bytes(done.stdout)
        why = done.stderr.decode(errors="replace").strip().rpartition("\n")[2][:500]
    except subprocess.TimeoutExpired:
        why = f"it took more than {DEADLINE:g} s"
    message = f"{spec.model_path} has no tokenizer.json, and converting its tokenizer failed: {why}"
    raise StartFailed(f"{message}; set spec.tokenizer to a tokenizer.json")
