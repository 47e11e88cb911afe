"""How a connection to an engine ended, in the words of the request machine, and who is told of it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from infctl.domain import request_events as ev
from infctl.domain.ids import Epoch
from infctl.domain.request_events import Break
from infctl_daemon.gateway.catalogue import BROKEN
from infctl_daemon.gateway.errors import engine_words, first_line
from infctl_daemon.gateway.upstream import End

if TYPE_CHECKING:
    from infctl_daemon.gateway.core import Core
    from infctl_daemon.gateway.stream import Stream


# how an engine's end looks, also before its first word: who moved on past `recovery` would pay for another's crash
_GONE = (Break.REFUSED, Break.EOF, Break.RESET)
_CONNECTION = (*_GONE, Break.UNAUTHORIZED)


def of_abort(reason: dict[str, Any]) -> tuple[Break, str]:
    """A `finish_reason` of the type abort."""
    status, message = reason.get("status_code"), first_line(str(reason.get("message", "")))
    if status == 400:
        return Break.ERROR_FRAME, message
    if status == 503:
        return Break.OVERLOADED, message
    return (Break.ABORTED if status is None else Break.ENGINE_FAILED), message


def of_end(end: End) -> tuple[Break, str]:
    """A connection that ended before the request did."""
    if not end.connected:
        kind = Break.REFUSED
    elif end.status in (401, 403):
        kind = Break.UNAUTHORIZED
    elif end.status == 400:
        kind = Break.ERROR_FRAME
    elif end.status == 503:
        kind = Break.OVERLOADED
    elif end.status not in (0, 200):
        kind = Break.ENGINE_FAILED
    else:
        kind = Break.RESET if "reset" in end.why else Break.EOF
    return kind, engine_words(end.body) if end.body else end.why


def report(core: Core, stream: Stream, epoch: Epoch, launch: str, kind: Break, why: str) -> None:
    """The worker's record comes first, so that the stream does not choose it again."""
    core.chronicle.book.count(BROKEN, str(kind))
    excused = kind in _CONNECTION and bool(core.worker_suspect(launch, kind, why))
    event = ev.AttemptBroken(epoch, launch, kind, why, spends=not excused)
    if not excused:
        core.breakers.broke(launch, kind, why)
    if kind is Break.ABORTED:
        core.aborted(stream, event)
    elif kind in _GONE:
        core.recovery.broke(stream, event)
    else:
        stream.feed(event)
