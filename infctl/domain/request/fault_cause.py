"""Maps a failed attempt to a `Cause`: from the launch's fault notice if there is one, else from how the connection
ended."""

from infctl.domain.causes import Cause, parse_cause
from infctl.domain.request.events import Break

_CAUSE_BY_BREAK = {
    Break.REFUSED: Cause.CONNECTION_CUT,
    Break.EOF: Cause.CONNECTION_CUT,
    Break.RESET: Cause.CONNECTION_CUT,
    Break.TRANSFER: Cause.CONNECTION_CUT,
    Break.UNAUTHORIZED: Cause.SUPERSEDED,
    Break.OVERLOADED: Cause.OVERLOADED,
    Break.FROZEN: Cause.HANG,
}


def cause_of(kind: Break | None, notice_reason: str = "") -> Cause:
    """Return the cause. `kind`: how the attempt ended; `notice_reason`: the fault notice's reason, or ""."""
    if notice_reason or kind is None:
        return parse_cause(notice_reason)
    return _CAUSE_BY_BREAK.get(kind, Cause.OTHER)
