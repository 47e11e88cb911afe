"""Maps a failed attempt to a `Cause`: from the launch's fault notice if there is one, else from how the connection
ended."""

from __future__ import annotations

from infctl.domain.causes import Cause, named
from infctl.domain.request.events import Break

_SEEN = {
    Break.REFUSED: Cause.CONNECTION_CUT,
    Break.EOF: Cause.CONNECTION_CUT,
    Break.RESET: Cause.CONNECTION_CUT,
    Break.TRANSFER: Cause.CONNECTION_CUT,
    Break.UNAUTHORIZED: Cause.SUPERSEDED,
    Break.OVERLOADED: Cause.OVERLOADED,
    Break.FROZEN: Cause.HANG,
}


def cause_of(seen: Break | None, noticed: str = "") -> Cause:
    """Return the cause. `seen`: how the attempt ended; `noticed`: the fault notice's reason, or ""."""
    if noticed or seen is None:
        return named(noticed)
    return _SEEN.get(seen, Cause.OTHER)
