"""Turns a Hugging Face id into a local folder: one commit for the whole pool, downloaded by a child process.

The first launch of a pool that needs a branch or tag records its commit in the store, and every later launch uses that
one. Once a node has downloaded a commit, it does not contact the hub for it again, unless an upgrade selects more
files. The token reaches the child through a pipe or the inherited environment only.
"""

import asyncio
import contextlib
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from urllib.parse import quote

import msgspec

from infctl.adapters.hub_cache import list_missing_layers, remove_partial_files
from infctl.config.security.read_api import read_token
from infctl.domain.engine.flags import value_of
from infctl.domain.engine.hub import (
    SELECTION_VERSION,
    Repo,
    choose_load_format,
    describe_download,
    describe_lack_of_room,
    repo_of,
    tokenizer_repo_of,
)
from infctl.domain.errors import ConfigError, StartFailed, StoreError
from infctl.ports.store import Compare, Put
from infctl.store.codec import decode, encode
from infctl.store.records.cluster import GroupSpec, ModelCommit
from infctl.store.stamp import now_text
from infctl_daemon.node.context import Download, NodeContext
from infctl_daemon.node.launch import hub_child
from infctl_daemon.node.launch.hub_child import HubJob, HubReport
from infctl_daemon.proc.state_file import write_durably
from infctl_daemon.runtime.tasks import cancel_and_wait

REFUSALS = ("HubRefused", "ModelTooLarge")  # reasons for which trying again soon would not help
STORE_RETRY = 0.5
EXIT_DEADLINE = 3.0
PROGRESS_SECONDS = 1.0  # each report of progress is a write to etcd
STALL_SECONDS = 900.0  # ends any download, since a pull has no load deadline; that deadline's default


def state_folder(context: NodeContext) -> Path:
    return context.state_dir / "hub"


async def resolve(context: NodeContext, repo: Repo) -> str:
    """Ask the hub for the commit of a branch or tag. Raises StartFailed."""
    if repo.pinned:
        return repo.ref
    job = HubJob(repo=repo.id, ref=repo.ref, tokenizer_only=repo.tokenizer_only)
    return Path((await _run_job(context, job)).snapshot).name


async def commit_of(context: NodeContext, pool: str, repo: Repo) -> str:
    """Return the pool's commit for this id and ref, asking the hub if the pool has none yet. Raises StartFailed.

    Without the store it returns the commit that it last read, or waits: asking the hub again could split the pool.
    """
    if repo.pinned:
        return repo.ref
    key = context.keys.pool_commit(pool, str(repo))
    known = context.downloads.commits
    commit = ""
    while True:
        try:
            if (kv := await context.store.get(key)) is not None:
                known[key] = decode(ModelCommit, kv.value).commit
                return known[key]
            known.pop(key, None)
            commit = commit or await resolve(context, repo)
            record = ModelCommit(repo=repo.id, ref=repo.ref, commit=commit, by=f"node/{context.node}", at=now_text())
            if (await context.store.txn([Compare.absent(key)], [Put(key, encode(record))])).succeeded:
                context.events.emit("model.resolved", f"pool/{pool}", message=f"{repo} is commit {commit}")
                known[key] = commit
                return commit
        except StoreError:
            if key in known:
                return known[key]
            await asyncio.sleep(STORE_RETRY)


async def fetch_ahead(context: NodeContext, spec: GroupSpec, show: Callable[[str], None]) -> None:
    """Download what a launch of this spec would. Raises StartFailed."""
    for repo in filter(None, (tokenizer_repo_of(spec.engine_args), repo_of(spec.model_path, spec.engine_args))):
        pinned = replace(repo, ref=await commit_of(context, spec.pool, repo))
        await snapshot_of(context, pinned, value_of(spec.engine_args, "--load-format") or "", show)


async def snapshot_of(context: NodeContext, repo: Repo, load_format: str, show: Callable[[str], None]) -> str:
    """Return the folder of the commit `repo.ref`, downloading what is missing. Raises StartFailed.

    `show` is called only while the download advances. The last caller that is cancelled ends it.
    """
    load_format = choose_load_format(repo.id, load_format)
    files = "tokenizer" if repo.tokenizer_only else load_format
    receipt = state_folder(context) / quote(f"{repo}@{files}.json", safe="@")
    async with context.downloads.removals[repo.id]:
        if folder := await asyncio.to_thread(_find_downloaded, receipt):
            return folder
    download = context.downloads.by_receipt.setdefault(receipt, Download(repo))
    if download.task is None or download.task.done() or not download.waiters:
        download.task = asyncio.create_task(_download(context, download, load_format, receipt, download.task))
    task = download.task
    download.waiters += 1
    shown_bytes = 0
    try:
        while not (await asyncio.wait([task], timeout=PROGRESS_SECONDS))[0]:
            if download.done != shown_bytes:
                shown_bytes = download.done
                show(describe_download(repo.id, repo.ref, download.done, download.total))
        return task.result()
    finally:
        download.waiters -= 1
        if not download.waiters and not task.done():
            await cancel_and_wait(task)


async def _download(
    context: NodeContext, download: Download, load_format: str, receipt: Path, previous: asyncio.Task[str] | None
) -> str:
    if previous is not None:  # it may still be cleaning up
        await asyncio.wait([previous])
    repo = download.repo
    partial_files = receipt.with_suffix(".partial")
    job = HubJob(
        repo=repo.id, ref=repo.ref, download=True, load_format=load_format, tokenizer_only=repo.tokenizer_only,
        partial_files=str(partial_files),
    )  # fmt: skip
    download.done = download.total = 0
    try:
        await asyncio.to_thread(remove_partial_files, partial_files)
        report = await _run_job(context, job, lambda report: _check_room(context, download, report))
        if report.files:
            await asyncio.to_thread(write_durably, receipt, msgspec.json.encode(report))
        download.error = ""
        return report.snapshot
    except StartFailed as error:
        # what an earlier release served without the hub must still start without it
        if folder := await asyncio.to_thread(_find_downloaded, receipt, min_version=0):
            download.done = download.total = 0
            return folder
        download.error = error.message
        raise
    finally:
        await asyncio.to_thread(remove_partial_files, partial_files)
        context.downloads.changed.set()


def _check_room(context: NodeContext, download: Download, report: HubReport) -> None:
    """Note the progress, and raise StartFailed if the rest does not fit. Earlier downloads keep their room."""
    promised = 0
    if not download.total:
        promised = sum(other.total - other.done for other in context.downloads.running if not other.error)
        context.downloads.changed.set()
    download.done = report.done
    download.total = report.total
    download.error = ""
    needed = report.total - report.done
    if needed and report.room is not None and needed > report.room - promised:
        download.error = f"cannot download {download.repo.id}: {describe_lack_of_room(needed, report.room - promised)}"
        raise StartFailed(download.error, reason="ModelTooLarge")


async def remove(context: NodeContext, repo: Repo) -> int:
    """Delete the files of a commit that this node has downloaded, and return the bytes freed. Raises StartFailed."""
    downloads = context.downloads
    if any(download.repo.id == repo.id for download in downloads.running):  # commits share files
        raise StartFailed(f"{repo.id} is being downloaded; try again afterwards")
    report = await _run_job(context, HubJob(repo=repo.id, ref=repo.ref, remove=True))
    downloads.by_receipt = {path: other for path, other in downloads.by_receipt.items() if other.repo != repo}
    return report.freed


def _find_downloaded(receipt: Path, min_version: int = SELECTION_VERSION) -> str:
    """Return the folder of an earlier download if all of its files are still whole, else ""."""
    try:
        earlier = msgspec.json.decode(receipt.read_bytes(), type=HubReport)
        if earlier.selection_version < min_version or list_missing_layers(Path(earlier.snapshot)):
            return ""
        sizes = {name: Path(earlier.snapshot, name).stat().st_size for name in earlier.files}
        return earlier.snapshot if all(sizes[name] >= size for name, size in earlier.weight_sizes.items()) else ""
    except OSError, msgspec.MsgspecError:
        return ""


async def _run_job(
    context: NodeContext, job: HubJob, on_progress: Callable[[HubReport], None] = lambda _: None
) -> HubReport:
    """Run one job in a child process, which ends when this is cancelled. Raises StartFailed."""
    try:
        token = read_token(context.hub.token_file).decode() if context.hub.token_file else None
    except ConfigError as error:
        raise StartFailed(f"hub.tokenFile: {error.message}") from None
    shared = context.containers.user is not None
    job = msgspec.structs.replace(
        job, cache_dir=context.hub.cache_dir or None, token=token, shared=shared, own_files=str(state_folder(context))
    )
    pipe = asyncio.subprocess.PIPE
    # by file: as a module it would first import the daemon's package, which takes half a second
    child = await asyncio.create_subprocess_exec(
        sys.executable, "-P", hub_child.__file__, stdin=pipe, stdout=pipe, stderr=asyncio.subprocess.DEVNULL,
        limit=2**22,
    )  # fmt: skip
    assert child.stdin is not None and child.stdout is not None
    try:
        child.stdin.write(msgspec.json.encode(job) + b"\n")
        done = -1
        deadline = time.monotonic() + STALL_SECONDS
        while True:
            async with asyncio.timeout(deadline - time.monotonic()):
                if not (line := await child.stdout.readline()):
                    break
            report = msgspec.json.decode(line, type=HubReport)
            if report.snapshot:
                return report
            if report.error:
                action = f"remove {job.repo}" if job.remove else f"download {job.repo}@{job.ref} from Hugging Face"
                message = f"cannot {action}: {report.error}"
                raise StartFailed(message, reason="HubRefused" if report.refused else None)
            on_progress(report)
            if done < 0:
                child.stdin.write(b"\n")
            if report.done > done:
                done = report.done
                deadline = time.monotonic() + STALL_SECONDS
        raise StartFailed(f"the download of {job.repo} was killed, or huggingface_hub is not installed")
    except TimeoutError:
        raise StartFailed(f"the download of {job.repo} has made no progress for {STALL_SECONDS:g} s") from None
    finally:
        child.stdin.close()
        try:
            await asyncio.wait_for(child.wait(), EXIT_DEADLINE)
        except TimeoutError:
            with contextlib.suppress(ProcessLookupError):
                child.kill()
