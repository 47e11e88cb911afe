"""What `/abort_request` ends in one process: streams, and requests that have none yet.

Clients choose their own ids, so an id means only its principal's requests. For an operator it means everyone's.
"""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Annotated, Any

import msgspec
from aiohttp import web

from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.request.size_limits import MAX_NAME

ACTOR = "/abort_request"
ABORTED = (ErrorType.CANCELLED, f"cancelled by {ACTOR}")  # the error of an aborted stream
MAX_RID = MAX_NAME + 8  # a batch adds `_<number>` to the client's id


class Abort(msgspec.Struct, frozen=True):
    rid: Annotated[str, msgspec.Meta(max_length=MAX_RID)] | None = None
    abort_all: bool = False

    def matches(self, rids: Sequence[str]) -> bool:
        return self.abort_all or (bool(self.rid) and self.rid in rids)

    @property
    def request_id(self) -> str:
        """Without an id from the client, a response has ours, perhaps after a prefix such as `chatcmpl-`."""
        return (self.rid or "").rpartition("-")[2]


@dataclass(eq=False, slots=True)
class Arrival:
    """A request from when it is parsed. `waiting` is its handler, while that waits for a prompt, room or a launch.

    `id` is set once a keep-alive has told it to the client, and `error` once the request is aborted.
    """

    principal: str
    rids: Sequence[str]
    id: str | None = None
    has_streams: bool = False
    error: tuple[ErrorType, str] | None = None
    waiting: asyncio.Task[Any] | None = None

    def abort(self, error: tuple[ErrorType, str] = ABORTED) -> bool:
        """Return False if there is nothing to do."""
        if self.has_streams or self.error:
            return False
        self.error = error
        if self.waiting is not None:
            self.waiting.cancel()
        return True


ARRIVAL = web.RequestKey("arrival", Arrival)


@contextmanager
def abortable(request: web.Request) -> Iterator[None]:
    """Let an abort end a wait before admission, as a disconnect would. Raises ClientError."""
    arrival = request.get(ARRIVAL) or Arrival("", ())  # other routes wait in the same places
    if arrival.error:
        raise ClientError(*arrival.error)
    task = arrival.waiting = asyncio.current_task()
    arrival.has_streams = False  # those of an earlier try have ended
    try:
        yield
    except asyncio.CancelledError:
        if (error := arrival.error) and task is not None and not task.uncancel():
            raise ClientError(*error) from None
        raise
    finally:
        arrival.waiting = None
