"""Asks SGLang about a model's tokenizer: its BOS and end tokens, and a tokenizer.json if the model ships none.

A question costs an import of SGLang in the engine's interpreter, so answers are cached by the content of the model's
files. A model's own tokenizer.json is never rewritten: its digest decides which groups continue each other's streams.
"""

import asyncio
import contextlib
import hashlib
import os
import subprocess
import tempfile
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from pathlib import Path
from weakref import WeakValueDictionary

import msgspec

from infctl.domain.engine.flags import TOKENIZER_PATH, spells, value_of
from infctl.domain.engine.hub import CONFIG_FILES, support_files
from infctl.domain.errors import StartFailed
from infctl.store.records.cluster import GroupSpec, PromptAffixes
from infctl_daemon.engine import tokenizer_child
from infctl_daemon.engine.argv import python_of
from infctl_daemon.engine.digests import file_digest
from infctl_daemon.engine.version import Version
from infctl_daemon.node.images import Images, mount_model
from infctl_daemon.proc.engine_user import EngineUser, popen_as
from infctl_daemon.proc.state_file import write_durably

DEADLINE = 300.0
KILL_WAIT = 5.0
MAX_CACHED_FILES = 16
_SOURCE = Path(tokenizer_child.__file__).read_text(encoding="utf-8")  # the engines' user may be unable to read it
_locks: WeakValueDictionary[Path, asyncio.Lock] = WeakValueDictionary()


class SpecialTokens(msgspec.Struct, frozen=True):
    prompt_affixes: PromptAffixes
    eos_ids: tuple[int, ...]


def tokenizer_folder(spec: GroupSpec) -> str:
    """Return where the engine loads its tokenizer from."""
    return value_of(spec.engine_args, TOKENIZER_PATH) or spec.model_path


async def tokenizer_for(
    spec: GroupSpec, folder: Path, env: Mapping[str, str], user: EngineUser | None, images: Images | None = None
) -> str:
    """Return the gateways' tokenizer: "" for the model's own, a file in `folder` if converted. Raises StartFailed."""
    source = tokenizer_folder(spec)
    override = value_of(spec.engine_args, TOKENIZER_PATH) or ""
    if override and not (os.path.isabs(override) and await asyncio.to_thread(os.path.isdir, override)):
        message = f"{TOKENIZER_PATH} {override} is neither a folder's absolute path nor a Hugging Face id"
        raise StartFailed(message, reason="ModelMissing")
    if spec.tokenizer or spec.engine != "sglang" or not await asyncio.to_thread(_lacks_file, Path(source)):
        return spec.tokenizer or override
    path = folder / await asyncio.to_thread(_cache_name, spec)
    try:
        await _fill_cache(path, partial(_ask_sglang, spec, env, user, images))
    except StartFailed as error:
        message = f"{source} has no tokenizer.json, and converting its tokenizer failed: {error.message}"
        raise StartFailed(f"{message}; set spec.tokenizer to a tokenizer.json") from None
    return str(path)


async def special_tokens(
    spec: GroupSpec,
    version: Version,
    folder: Path,
    env: Mapping[str, str],
    user: EngineUser | None,
    images: Images | None = None,
) -> SpecialTokens:
    """Return the answer of this version of SGLang, cached in `folder`. Raises StartFailed."""
    env = {**env, "CUDA_VISIBLE_DEVICES": ""}  # meanwhile, the engine measures the GPUs' free memory
    try:
        engine = (await images.get(spec)).id if images else spec.python
        path = folder / await asyncio.to_thread(_cache_name, spec, engine, version)
        await _fill_cache(path, partial(_ask_sglang, spec, env, user, images, "--special-tokens"))
        return msgspec.json.decode(await asyncio.to_thread(path.read_bytes), type=SpecialTokens)
    except (OSError, msgspec.MsgspecError) as error:
        raise StartFailed(str(error)) from None


def _lacks_file(model: Path) -> bool:
    has_config = any((model / name).exists() for name in (*CONFIG_FILES, "tokenizer_config.json", "tekken.json"))
    return has_config and not (model / "tokenizer.json").exists()


def _options(spec: GroupSpec) -> list[str]:
    options = [value_of(spec.engine_args, "--tokenizer-mode") or "auto"]
    if any(spells(argument, "--trust-remote-code") for argument in spec.engine_args):
        options.append("trust")
    return options


async def _ask_sglang(
    spec: GroupSpec, env: Mapping[str, str], user: EngineUser | None, images: Images | None, *flags: str
) -> bytes:
    """Return the output of `tokenizer_child`; with `images`, from the group's image. Raises StartFailed."""
    source = tokenizer_folder(spec)
    argv = [python_of(spec), "-c", _SOURCE, source, *_options(spec), *flags]
    if images is None:
        return await _run_child(argv, env, user)
    result = await images.run(spec, await asyncio.to_thread(mount_model, source), argv, env, DEADLINE)
    if result.late:
        raise StartFailed(f"it took more than {DEADLINE:g} s")
    if result.code != 0:
        raise StartFailed(result.err.decode() or f"exit status {result.code}")
    return result.out


def _cache_name(spec: GroupSpec, *other_inputs: object) -> str:
    """Digest everything that an answer depends on. Blocking."""
    model = Path(tokenizer_folder(spec))
    names = [path.name for path in model.iterdir() if path.is_file()]
    sources = [(name, file_digest(model / name)) for name in support_files(names)]
    return f"{hashlib.sha256(repr((_options(spec), sources, *other_inputs)).encode()).hexdigest()}.json"


async def _fill_cache(path: Path, ask: Callable[[], Awaitable[bytes]]) -> None:
    """Write the answer to `path`, unless it is there. Launches of the same model share one run."""
    async with _locks.setdefault(path, asyncio.Lock()):
        if not path.exists():
            await asyncio.to_thread(write_durably, path, await ask())
        path.touch()
        oldest_first = sorted(path.parent.glob("*.json"), key=lambda file: (file == path, file.stat().st_mtime))
        for old in oldest_first[:-MAX_CACHED_FILES]:
            old.unlink()


async def _run_child(argv: list[str], env: Mapping[str, str], user: EngineUser | None) -> bytes:
    """Return the command's output. Cancelling kills it. Raises StartFailed."""
    with tempfile.TemporaryFile() as stdout, tempfile.TemporaryFile() as stderr:
        child = subprocess.Popen(  # noqa: ASYNC220 (uvloop's own subprocesses cannot change their user)
            argv, env=env, cwd="/", stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr, **popen_as(user)
        )
        try:
            await asyncio.to_thread(child.wait, DEADLINE)
        except subprocess.TimeoutExpired:
            raise StartFailed(f"it took more than {DEADLINE:g} s") from None
        finally:
            child.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):
                await asyncio.to_thread(child.wait, KILL_WAIT)
        if child.returncode:
            stderr.seek(0)
            last_line = stderr.read().decode(errors="replace").strip().rpartition("\n")[2]
            raise StartFailed(last_line[:500] or f"exit status {child.returncode}")
        stdout.seek(0)
        return stdout.read()
