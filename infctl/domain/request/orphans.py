"""Decides whether an engine request is orphaned: its gateway is gone and no other took it over.

Invariants: a request whose record changed owner, term or id is left alone; nothing is aborted before the takeover
window ends; a gateway that still responds is not gone, whatever the store says (R5); only full-length ids are aborted,
because engines abort by prefix.
"""

import re
from dataclasses import dataclass
from enum import StrEnum

from infctl.domain.ids import is_stream_id
from infctl.domain.request.phases import RUNNING

_EPOCH = re.compile("[0-9a-f]{12}")


class OrphanAction(StrEnum):
    LEAVE = "leave"
    WAIT = "wait"
    ABORT = "abort"


@dataclass(frozen=True, slots=True)
class EngineWork:
    """A stream's live attempt, as stored in its record."""

    stream: str
    owner: str
    term: int
    state: str
    rid: str
    launch: str


def has_full_rid(work: EngineWork) -> bool:
    """Check that the engine request id belongs to this stream and has its full length."""
    stream, dash, epoch = work.rid.rpartition("-")
    return dash == "-" and stream == work.stream and is_stream_id(stream) and _EPOCH.fullmatch(epoch) is not None


def judge(
    abandoned: EngineWork,
    recorded: EngineWork | None,
    *,
    since: float,
    now: float,
    window: float,
    back: bool,
    answers: bool,
) -> OrphanAction:
    """Compare the record `abandoned` when the gateway vanished at `since` with the one `recorded` now (None: expired).

    `back`: the same incarnation is registered again. `answers`: it just responded to a probe. Times are seconds.
    """
    if not has_full_rid(abandoned) or abandoned.state not in RUNNING or back:
        return OrphanAction.LEAVE
    if recorded is not None:
        is_same = (recorded.owner, recorded.term, recorded.rid) == (abandoned.owner, abandoned.term, abandoned.rid)
        if not is_same or recorded.state not in RUNNING:
            return OrphanAction.LEAVE
    if now < since + window or answers:
        return OrphanAction.WAIT
    return OrphanAction.ABORT
