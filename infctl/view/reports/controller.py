"""The document and text of `infctl controller status`."""

from collections.abc import Iterator
from datetime import datetime

from infctl.view.humanize import age
from infctl.view.models.base import View
from infctl.view.models.resources import API_VERSION, ApiVersion
from infctl.view.state.snapshot import Snapshot


class PauseView(View, frozen=True, kw_only=True):
    """Who paused the controller, when and why."""

    actor: str
    reason: str | None
    at: str


class ControllerView(View, frozen=True, kw_only=True, tag_field="kind", tag="Controller"):
    """`state` is running, paused, blocked or no-leader. `leader` is the node whose daemon has run it `since` then.

    `blocked` says why it replaces no lost groups. `pools` are those with a template.
    """

    api_version: ApiVersion
    state: str
    leader: str | None
    since: str | None
    blocked: str | None
    pause: PauseView | None
    pools: list[str]


def controller_view(snapshot: Snapshot) -> ControllerView:
    leader = snapshot.leader
    pause = snapshot.pause
    if pause:
        state = "paused"
    elif leader is None:
        state = "no-leader"
    else:
        state = "blocked" if leader.blocked else "running"
    return ControllerView(
        api_version=API_VERSION,
        state=state,
        leader=leader.node if leader else None,
        since=(leader.since or None) if leader else None,
        blocked=(leader.blocked or None) if leader else None,
        pause=PauseView(actor=pause.actor, reason=pause.reason or None, at=pause.at) if pause else None,
        pools=sorted(name for name, pool in snapshot.pools.items() if pool.roles),
    )


def lines(view: ControllerView, now: datetime) -> Iterator[str]:
    yield f"State:    {view.state}"
    if view.leader:
        yield f"Leader:   node/{view.leader}, for {age(view.since, now)}"
    else:
        yield "Leader:   none; start or upgrade infctl-noded on at least one node"
    if pause := view.pause:
        yield f"Paused:   by {pause.actor}, {age(pause.at, now)} ago{f': {pause.reason}' if pause.reason else ''}"
    if view.blocked:
        yield f"Blocked:  {view.blocked}"
    yield f"Pools:    {', '.join(view.pools) or 'none has a template'}"
