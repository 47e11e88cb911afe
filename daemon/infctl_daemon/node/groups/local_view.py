"""A uniform view of a launch on this host, whether the node is its owner or a member."""

from dataclasses import dataclass
from typing import Any

from infctl.domain.group.machine import ALIVE
from infctl.store.stamp import text_of
from infctl_daemon.node.groups.group_loop import GroupLoop
from infctl_daemon.node.groups.member_loop import MemberLoop
from infctl_daemon.node.launch.state import Launch
from infctl_daemon.proc.exit_records import ExitRecord


@dataclass(frozen=True, slots=True)
class LocalLaunch:
    """`alive`: not yet ended; `gone`: no process is left. `node_rank` is 0 on the owner.

    `reason` and `message` explain the end. `running` holds the launch's processes, if any.
    """

    group: str
    launch: str
    phase: str
    since: str
    alive: bool
    gone: bool
    reason: str = ""
    message: str = ""
    generation: int = 0
    node_rank: int = 0
    running: Launch | None = None

    def api_fields(self) -> dict[str, Any]:
        """Return the fields that the API reports."""
        tree = self.running.tree if self.running else None
        return {
            "phase": self.phase,
            "since_at": self.since,
            "launch": self.launch,
            "reason": self.reason,
            "message": self.message,
            "pid": tree.main.pid if tree and tree.living else 0,
            "processes": len(tree.living) if tree else 0,
        }

    def as_record(self) -> ExitRecord:
        """Return this launch in the form of an exit record."""
        started = self.running.started if self.running else 0.0
        return ExitRecord(
            group=self.group,
            launch=self.launch,
            generation=self.generation,
            node_rank=self.node_rank,
            reason=self.reason,
            message=self.message,
            ended_at="",
            started_at=text_of(started * 1000.0) if started else "",
        )


def of_group(loop: GroupLoop) -> LocalLaunch:
    """Describe the launch of a group that this node owns."""
    state = loop.state
    alive = loop.state.phase in ALIVE
    return LocalLaunch(
        group=loop.name,
        launch=state.launch,
        phase=str(state.phase),
        since=loop.since,
        alive=alive,
        gone=state.gone,
        reason="" if alive else state.end_reason,
        message="" if alive else state.end_evidence,
        generation=state.generation,
        running=_if_named(loop.executor.launch, state.launch),
    )


def of_member(loop: MemberLoop) -> LocalLaunch:
    """Describe this node's member of a launch that another node owns."""
    state = loop.state
    running = _if_named(loop.executor.launch, loop.state.launch)
    return LocalLaunch(
        group=loop.name,
        launch=state.launch,
        phase=str(state.phase),
        since=loop.since,
        alive=loop.alive,
        gone=state.gone,
        reason="" if loop.alive else state.end_reason,
        message="" if loop.alive else state.end_evidence,
        node_rank=running.node_rank if running else 0,
        running=running,
    )


def _if_named(launch: Launch | None, name: str) -> Launch | None:
    return launch if launch is not None and launch.name == name else None
