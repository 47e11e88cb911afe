"""Talks to the Hugging Face hub in a child process of the daemon.

The daemon writes one `HubJob` to stdin and reads `HubReport` lines from stdout. The child exits when stdin closes, so
it never outlives its daemon. huggingface_hub is imported only here, to keep it out of the daemon's memory.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import sys
import threading
import time
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any, NoReturn

import msgspec
import psutil

from infctl.domain.engine.hub import needed_files, weight_files

PARALLEL_FILES = 4
REPORT_INTERVAL = 1.0
API_TIMEOUT = 10.0


class HubJob(msgspec.Struct, frozen=True, kw_only=True):
    """Resolve `ref` to a commit; with `download`, fetch the files of `ref`, which is a commit then."""

    repo: str
    ref: str
    download: bool = False
    load_format: str = ""
    cache_dir: str | None = None
    token: str | None = None
    shared: bool = False  # engines run as another user
    tokenizer_only: bool = False

    @property
    def config_file(self) -> str:
        return "tokenizer_config.json" if self.tokenizer_only else "config.json"


class HubReport(msgspec.Struct, frozen=True, kw_only=True):
    """Progress in bytes, the result (`snapshot` is a folder named after its commit), or an error."""

    done: int = 0
    total: int = 0
    snapshot: str = ""
    files: list[str] = msgspec.field(default_factory=list)
    error: str = ""
    refused: bool = False  # trying again would not help


class _Unusable(Exception):
    """The repository is no model that SGLang can load."""


def _send(report: HubReport) -> None:
    os.write(sys.stdout.fileno(), msgspec.json.encode(report) + b"\n")


def _fetch(job: HubJob, name: str) -> Path:
    """Download one file unless it is cached. If the hub is unreachable, a cached ref is used."""
    from huggingface_hub import hf_hub_download

    return Path(hf_hub_download(job.repo, name, revision=job.ref, cache_dir=job.cache_dir, token=job.token))


def _list_files(job: HubJob) -> dict[str, int]:
    """Return the size of every file of the commit."""
    from huggingface_hub import HfApi

    api = HfApi(token=job.token)
    api.model_info(job.repo, revision=job.ref, timeout=API_TIMEOUT)  # the listing has no timeout of its own
    tree = api.list_repo_tree(job.repo, revision=job.ref, recursive=True)
    return {entry.path: size for entry in tree if (size := getattr(entry, "size", None)) is not None}


def _looks_complete(snapshot: Path, job: HubJob) -> bool:
    """Check a snapshot without the hub's listing: it has a tokenizer, weights, and every shard of their index."""
    names = {path.name for path in snapshot.iterdir() if path.is_file()}
    has_tokenizer = not names.isdisjoint(("tokenizer.json", "tekken.json", "tiktoken.model", "tokenizer.model"))
    if job.tokenizer_only:
        return has_tokenizer
    weights = weight_files(names, job.load_format)
    for index in snapshot.glob("*.index.json"):
        shards = set(json.loads(index.read_bytes()).get("weight_map", {}).values())
        if shards & set(weights) and not shards <= names:
            return False
    return bool(weights) and has_tokenizer


def _bytes_in_cache(snapshot: Path, files: list[str], since: float) -> int:
    """Count finished files and running downloads, also those of another process that holds a file's lock."""
    total = 0
    for path in (*(snapshot / name for name in files), *snapshot.parents[1].glob("blobs/*.incomplete")):
        with contextlib.suppress(OSError):
            stat = path.stat()
            is_abandoned = path.suffix == ".incomplete" and stat.st_mtime < since
            if not is_abandoned:
                total += stat.st_size
    return total


def _run(job: HubJob) -> HubReport:
    began = time.time() - 1.0  # file times are coarse
    snapshot = _fetch(job, job.config_file).parent
    if not job.download:
        return HubReport(snapshot=str(snapshot))
    try:
        sizes = _list_files(job)
    except Exception:
        if _looks_complete(snapshot, job):
            return HubReport(snapshot=str(snapshot))
        raise
    weights = weight_files(sizes, job.load_format)
    files = needed_files(sizes, job.load_format)
    if job.tokenizer_only:
        files = [name for name in files if name not in weights]
    elif not weights:
        raise _Unusable("it has no weights that SGLang can load")
    total = sum(sizes[name] for name in files)
    pool = ThreadPoolExecutor(PARALLEL_FILES)  # never shut down: the process exits without waiting for it
    running = {pool.submit(_fetch, job, name) for name in files}
    while running:
        _send(HubReport(done=min(total, _bytes_in_cache(snapshot, files, began)), total=total))
        finished, running = wait(running, REPORT_INTERVAL, FIRST_EXCEPTION)
        for download in finished:
            download.result()
    return HubReport(snapshot=str(snapshot), files=files)


def _explain(error: BaseException, job: HubJob) -> HubReport:
    """Turn an exception into one line for the group's status, without the token or a signed URL."""
    from huggingface_hub import errors, get_token

    token = job.token or get_token()
    access = "the daemon's token has no access to it" if token else "the daemon has no token"
    refusals: tuple[tuple[Any, str], ...] = (
        (errors.GatedRepoError, f"it is gated, and {access}"),
        (errors.RepositoryNotFoundError, f"it does not exist, or it is private and {access}"),
        (errors.RevisionNotFoundError, "there is no such branch, tag or commit"),
        (errors.DisabledRepoError, "it has been disabled"),
        (errors.RemoteEntryNotFoundError, f"it has no {job.config_file}"),
        ((_Unusable, errors.HFValidationError), str(error)),
    )
    for kind, why in refusals:
        if isinstance(error, kind):
            return HubReport(error=why, refused=True)
    if isinstance(error, errors.LocalEntryNotFoundError):
        error = error.__cause__ or error
    status = getattr(getattr(error, "response", None), "status_code", 0)
    if status in (401, 403, 404):
        return HubReport(error=f"the hub answered {status}: it does not exist, or {access}", refused=True)
    text = re.sub(r"\?\S+", "", " ".join(f"{type(error).__name__}: {error}".split()))
    return HubReport(error=(text.replace(token, "***") if token else text)[:300])


def _exit() -> NoReturn:
    """Remove our partial downloads, which the library does not resume, and exit without waiting for threads."""
    with contextlib.suppress(OSError, psutil.Error):
        for file in psutil.Process().open_files():
            if file.path.endswith(".incomplete"):
                Path(file.path).unlink(missing_ok=True)
    os._exit(0)


def _exit_with_daemon() -> None:
    while os.read(sys.stdin.fileno(), 1):
        pass
    _exit()


def main() -> None:
    job = msgspec.json.decode(sys.stdin.buffer.readline(), type=HubJob)
    if job.shared:
        os.umask(0o022)
    threading.Thread(target=_exit_with_daemon, daemon=True).start()
    try:
        _send(_run(job))
    except Exception as error:
        _send(_explain(error, job))
    finally:
        _exit()


if __name__ == "__main__":
    main()
