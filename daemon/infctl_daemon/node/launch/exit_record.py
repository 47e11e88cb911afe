"""Writes a launch's exit record: which process exited, how, and why the launch ended.

A disk error loses the record but never blocks the next launch.
"""

import asyncio
import hashlib

from infctl.store.records.cluster import FaultNotice
from infctl.store.stamp import now_text, text_of
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.launch.state import ExitInfo, Launch
from infctl_daemon.proc import exit_records


async def save(
    context: NodeContext,
    group: str,
    name: str,
    launch: Launch | None,
    notice: FaultNotice | None,
    why: str = "",
    exit_info: ExitInfo | None = None,
) -> None:
    """Write the record of launch `name`.

    If a previous run started it, `launch` is None or another launch, and `exit_info` is what is still known. `why` is
    the reason if another node wrote the notice.
    """
    if launch is None or launch.name != name:
        launch = None
    exit_info = (launch.exit_info if launch else exit_info) or ExitInfo()
    process, code = _describe_first_exit(launch) if launch else ("", exit_info.status.returncode)
    state = context.state.read(group)
    record = exit_records.ExitRecord(
        group=group,
        launch=name,
        generation=launch.generation if launch else state.generation,
        node_rank=launch.node_rank if launch else state.node_rank,
        reason=notice.reason if notice else why,
        message=notice.evidence if notice else "",
        process=process,
        exit_code=code if code is not None and code >= 0 else None,
        signal=-code if code is not None and code < 0 else None,
        oom_kills=exit_info.oom_kills,
        container=exit_info.container,
        started_at=text_of(launch.started * 1000.0) if launch and launch.started else "",
        ended_at=now_text(),
        log=str(exit_records.log_path(context.state_dir, name)),
        key_digest=digest(launch.api_key) if launch else "",
        has_served=launch is not None and launch.checked,
    )
    try:
        await asyncio.to_thread(exit_records.write, context.state_dir, record)
    except OSError as error:
        context.log.error("could not write the exit record", group=group, launch=name, why=str(error))


def digest(api_key: str) -> str:
    """Return the digest of an engine key. The key is 24 random bytes, so the digest is safe to store."""
    return hashlib.sha256(api_key.encode()).hexdigest()


def _describe_first_exit(launch: Launch) -> tuple[str, int | None]:
    """Return the title and status of the first process to exit, or "" and the main one's status if we ended it."""
    if (first := launch.first_exit) is not None:
        return first.title or "main process", launch.code_of(first)
    main = launch.tree.watched.get(launch.tree.main) if launch.tree else None
    return "", launch.code_of(main) if main else None
