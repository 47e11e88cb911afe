"""Turns a Hugging Face id into a local folder: one commit for the whole pool, downloaded by a child process.

The first launch of a pool that needs a branch or tag records its commit in the store, and every later launch uses that
one. Once a node has downloaded a commit, it does not contact the hub for it again. The token reaches the child through
a pipe or the inherited environment only.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Callable
from pathlib import Path
from urllib.parse import quote

import msgspec

from infctl.config.security.read_api import read_token
from infctl.domain.engine.hub import Repo
from infctl.domain.errors import ConfigError, StartFailed, StoreError
from infctl.ports.store import Compare, Put
from infctl.store.codec import decode, encode
from infctl.store.records import ModelCommit
from infctl.store.stamp import now_text
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.launch import hub_child
from infctl_daemon.node.launch.hub_child import HubJob, HubReport
from infctl_daemon.proc.state_file import write_durably

STORE_RETRY = 0.5
EXIT_DEADLINE = 3.0


async def commit_of(context: NodeContext, pool: str, repo: Repo) -> str:
    """Return the pool's commit for this id and ref, asking the hub if the pool has none yet. Raises StartFailed.

    Waits for an unreachable store until it is cancelled: resolving without the store could split the pool.
    """
    if repo.pinned:
        return repo.ref
    key = context.keys.pool_commit(pool, str(repo))
    job = HubJob(repo=repo.id, ref=repo.ref, tokenizer_only=repo.tokenizer_only)
    commit = ""
    while True:
        try:
            if (kv := await context.store.get(key)) is not None:
                return decode(ModelCommit, kv.value).commit
            commit = commit or Path((await _run_job(context, job)).snapshot).name
            record = ModelCommit(repo=repo.id, ref=repo.ref, commit=commit, by=f"node/{context.node}", at=now_text())
            if (await context.store.txn([Compare.absent(key)], [Put(key, encode(record))])).succeeded:
                context.events.emit("model.resolved", f"pool/{pool}", message=f"{repo} is commit {commit}")
                return commit
        except StoreError:
            await asyncio.sleep(STORE_RETRY)


async def snapshot_of(context: NodeContext, repo: Repo, load_format: str, progress: Callable[[int, int], None]) -> str:
    """Return the folder of the commit `repo.ref`, downloading what is missing. Raises StartFailed."""
    files = "tokenizer" if repo.tokenizer_only else load_format
    receipt = context.state_dir / "hub" / quote(f"{repo}@{files}.json", safe="@")
    if folder := await asyncio.to_thread(_find_downloaded, receipt):
        return folder
    job = HubJob(repo=repo.id, ref=repo.ref, download=True, load_format=load_format, tokenizer_only=repo.tokenizer_only)
    report = await _run_job(context, job, progress)
    if report.files:
        await asyncio.to_thread(write_durably, receipt, msgspec.json.encode(report))
    return report.snapshot


def _find_downloaded(receipt: Path) -> str:
    """Return the folder of an earlier download if all of its files still exist, else ""."""
    try:
        earlier = msgspec.json.decode(receipt.read_bytes(), type=HubReport)
        return earlier.snapshot if all(Path(earlier.snapshot, name).is_file() for name in earlier.files) else ""
    except (OSError, msgspec.MsgspecError):
        return ""


async def _run_job(
    context: NodeContext, job: HubJob, progress: Callable[[int, int], None] = lambda *_: None
) -> HubReport:
    """Run one job in a child process, which ends when this is cancelled. Raises StartFailed."""
    try:
        token = read_token(context.hub.token_file).decode() if context.hub.token_file else None
    except ConfigError as error:
        raise StartFailed(f"hub.tokenFile: {error.message}") from None
    shared = context.containers.user is not None
    job = msgspec.structs.replace(job, cache_dir=context.hub.cache_dir or None, token=token, shared=shared)
    pipe = asyncio.subprocess.PIPE
    # by file: as a module it would first import the daemon's package, which takes half a second
    child = await asyncio.create_subprocess_exec(
        sys.executable, "-P", hub_child.__file__, stdin=pipe, stdout=pipe, stderr=asyncio.subprocess.DEVNULL,
        limit=2**22,
    )  # fmt: skip
    assert child.stdin is not None and child.stdout is not None
    try:
        child.stdin.write(msgspec.json.encode(job) + b"\n")
        async for line in child.stdout:
            report = msgspec.json.decode(line, type=HubReport)
            if report.snapshot:
                return report
            if report.error:
                message = f"cannot download {job.repo}@{job.ref} from Hugging Face: {report.error}"
                raise StartFailed(message, reason="HubRefused" if report.refused else None)
            progress(report.done, report.total)
        raise StartFailed(f"the download of {job.repo} exited without a result; is huggingface_hub installed?")
    finally:
        child.stdin.close()
        try:
            await asyncio.wait_for(child.wait(), EXIT_DEADLINE)
        except TimeoutError:
            with contextlib.suppress(ProcessLookupError):
                child.kill()
