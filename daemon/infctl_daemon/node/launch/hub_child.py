"""Talks to the Hugging Face hub in a child process of the daemon.

The daemon writes one `HubJob` to stdin and reads `HubReport` lines from stdout. A download begins once the daemon has
answered its first report with a line. The child exits when stdin closes, so it never outlives its daemon.
huggingface_hub is imported only here, to keep it out of the daemon's memory.
"""

import contextlib
import os
import re
import sys
import threading
import time
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import msgspec
import psutil

from infctl.adapters import hub_cache
from infctl.domain.engine.hub import (
    CONFIG_FILES,
    NO_TOKEN,
    SELECTION_VERSION,
    needed_files,
    support_files,
    weight_files,
)

PARALLEL_FILES = 4
REPORT_INTERVAL = 0.25  # at 25 Gbit/s, less than the reserved space arrives between two checks of the disk
API_TIMEOUT = 10.0
MAX_TIMEOUT = 86_400  # seconds; longer than the daemon waits, and epoll takes at most 24 days
_may_download = threading.Event()


class HubJob(msgspec.Struct, frozen=True, kw_only=True):
    """Resolve `ref` to a commit; with `download` or `remove`, do that to the files of `ref`, which is a commit then."""

    repo: str
    ref: str
    download: bool = False
    remove: bool = False
    own_files: str = ""  # the folder of `OwnFiles`
    partial_files: str = ""  # where to note unfinished files, in case the child is killed
    load_format: str = ""
    cache_dir: str | None = None
    token: str | None = None
    shared: bool = False  # engines run as another user
    tokenizer_only: bool = False

    @property
    def config_files(self) -> tuple[str, ...]:
        return ("tokenizer_config.json", "tekken.json") if self.tokenizer_only else CONFIG_FILES

    @property
    def snapshots(self) -> Path:
        return hub_cache.repo_folder(hub_cache.find_cache(self.cache_dir or ""), self.repo) / "snapshots"


class HubReport(msgspec.Struct, frozen=True, kw_only=True):
    """Progress in bytes, the result (`snapshot` is a folder named after its commit), or an error."""

    done: int = 0
    total: int = 0
    room: int | None = None
    freed: int = 0
    snapshot: str = ""
    files: list[str] = msgspec.field(default_factory=list)
    weight_sizes: dict[str, int] = msgspec.field(default_factory=dict)
    selection_version: int = 0  # of the rules that chose `files`
    error: str = ""
    refused: bool = False  # trying again would not help


class _File(NamedTuple):
    size: int
    blob: str


class _Unusable(Exception):
    """The repository is no model that SGLang can load."""


def _send(report: HubReport) -> None:
    os.write(sys.stdout.fileno(), msgspec.json.encode(report) + b"\n")


def _fetch(job: HubJob, name: str) -> Path:
    """Download one file unless it is cached. If the hub is unreachable, a cached ref is used."""
    from huggingface_hub import hf_hub_download

    cached_in = {snapshot.name for snapshot in job.snapshots.glob("*") if (snapshot / name).exists()}
    path = Path(hf_hub_download(job.repo, name, revision=job.ref, cache_dir=job.cache_dir, token=job.token))
    snapshot = path.parents[name.count("/")]
    if snapshot.name not in cached_in:
        hub_cache.OwnFiles(Path(job.own_files), snapshot).add(name)
    return path


def _fetch_config(job: HubJob) -> Path:
    """Fetch whichever configuration file the repository has. A cached one is tried first, in case the hub is down."""
    from huggingface_hub.errors import RemoteEntryNotFoundError

    for name in sorted(job.config_files, key=lambda name: not any(job.snapshots.glob(f"*/{name}"))):
        with contextlib.suppress(RemoteEntryNotFoundError):
            return _fetch(job, name)
    raise _Unusable(f"it has no {' or '.join(job.config_files)}")


def _list_files(job: HubJob) -> dict[str, _File]:
    """Return every file of the commit by name."""
    from huggingface_hub import HfApi
    from huggingface_hub.hf_api import RepoFile

    api = HfApi(token=job.token)
    api.model_info(job.repo, revision=job.ref, timeout=API_TIMEOUT)  # the listing has no timeout of its own
    tree = api.list_repo_tree(job.repo, revision=job.ref, recursive=True)
    files = (entry for entry in tree if isinstance(entry, RepoFile))
    return {file.path: _File(file.size, file.lfs.sha256 if file.lfs else file.blob_id) for file in files}


def _measure_progress(snapshot: Path, files: dict[str, _File], since: float) -> HubReport:
    """Count finished files, also of other commits, and running downloads, also those of other processes."""
    blobs = snapshot.parents[1] / "blobs"
    missing = {name: file for name, file in files.items() if not (snapshot / name).exists()}
    bytes_left = {file.blob: file.size for file in missing.values()}
    for path in blobs.glob("*"):
        blob = path.name.partition(".")[0]
        with contextlib.suppress(OSError):
            is_abandoned = path.suffix == ".incomplete" and path.stat().st_mtime < since
            if blob in bytes_left and not is_abandoned:
                bytes_left[blob] = max(0, bytes_left[blob] - path.stat().st_size)
    total = sum(file.size for file in files.values())
    return HubReport(done=total - sum(bytes_left.values()), total=total, room=hub_cache.measure_room(blobs))


def _run(job: HubJob) -> HubReport:
    if job.remove:
        snapshot = job.snapshots / job.ref
        return HubReport(snapshot=str(snapshot), freed=hub_cache.OwnFiles(Path(job.own_files), snapshot).remove())
    snapshot = _fetch_config(job).parent
    if not job.download:
        return HubReport(snapshot=str(snapshot))
    try:
        listing = _list_files(job)
    except Exception:
        present = frozenset(hub_cache.list_files(snapshot))
        if hub_cache.looks_complete(snapshot, present, job.load_format, job.tokenizer_only):
            return HubReport(snapshot=str(snapshot))
        raise
    if not job.tokenizer_only and not weight_files(listing, job.load_format):
        raise _Unusable("it has no weights that SGLang can load")
    support = support_files(listing)
    names = support if job.tokenizer_only else needed_files(listing, job.load_format)
    weight_sizes = {name: listing[name].size for name in names if name not in support}
    _drop_truncated(job, snapshot, weight_sizes)
    _download(job, snapshot, {name: listing[name] for name in names})
    return HubReport(
        snapshot=str(snapshot), files=names, weight_sizes=weight_sizes, selection_version=SELECTION_VERSION
    )


def _drop_truncated(job: HubJob, snapshot: Path, sizes: dict[str, int]) -> None:
    """A power loss can leave such a file, and huggingface_hub trusts whatever is in its cache."""
    for name, size in sizes.items():
        path = snapshot / name
        if path.exists() and path.stat().st_size < size:
            if path not in hub_cache.OwnFiles(Path(job.own_files), snapshot).find():
                raise _Unusable(f"{path.resolve()} is shorter than the hub's {name}; delete it")
            path.resolve().unlink()
            path.unlink(missing_ok=True)


def _download(job: HubJob, snapshot: Path, files: dict[str, _File]) -> None:
    began = time.time() - 1.0  # file times are coarse
    _send(_measure_progress(snapshot, files, began))
    _may_download.wait()
    pool = ThreadPoolExecutor(PARALLEL_FILES)  # never shut down: the process exits without waiting for it
    running = {pool.submit(_fetch, job, name) for name in files}
    noted: set[str] = set()
    Path(job.partial_files).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with open(job.partial_files, "a", buffering=1) as partial_files:
        while running:
            finished, running = wait(running, REPORT_INTERVAL, FIRST_EXCEPTION)
            for path in _list_partial_files() - noted:
                print(path, file=partial_files)
                noted.add(path)
            _send(_measure_progress(snapshot, files, began))
            for download in finished:
                download.result()


def _list_partial_files() -> set[str]:
    return {file.path for file in psutil.Process().open_files() if file.path.endswith(".incomplete")}


def _explain(error: BaseException, job: HubJob) -> HubReport:
    """Turn an exception into one line for the group's status, without the token or a signed URL."""
    from huggingface_hub import errors, get_token

    token = job.token or get_token()
    access = "the daemon's token has no access to it" if token else NO_TOKEN
    refusals: tuple[tuple[Any, str], ...] = (
        (errors.GatedRepoError, f"it is gated, and {access}"),
        (errors.RepositoryNotFoundError, f"it does not exist, or it is private and {access}"),
        (errors.RevisionNotFoundError, "there is no such branch, tag or commit"),
        (errors.DisabledRepoError, "it has been disabled"),
        (errors.RemoteEntryNotFoundError, "a file that it lists is missing"),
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
        for path in _list_partial_files():
            Path(path).unlink(missing_ok=True)
    os._exit(0)


def _exit_with_daemon() -> None:
    while os.read(sys.stdin.fileno(), 1):
        _may_download.set()
    _exit()


def _limit_timeouts() -> None:
    """Users of a mirror set timeouts of decades, which overflow in the library's HTTP client."""
    for name in ("HF_HUB_ETAG_TIMEOUT", "HF_HUB_DOWNLOAD_TIMEOUT"):
        with contextlib.suppress(KeyError, ValueError):
            os.environ[name] = str(min(int(os.environ[name]), MAX_TIMEOUT))


def main() -> None:
    _limit_timeouts()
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
