"""A request in each of its phases, reached through the state machine itself."""

from infctl.domain.ids import Epoch
from infctl.domain.request import events as ev
from infctl.domain.request.events import Break, ErrorType
from infctl.domain.request.machine import Request, step

E1 = Epoch(1, 1)
E2 = Epoch(1, 2)
NEW = Request("r", deadline=600.0, grace=15.0)


def after(request: Request, *events: ev.RequestEvent, now: float = 0.0) -> Request:
    for event in events:
        request, _ = step(request, event, now)
    return request


ADMITTED = after(NEW, ev.Started())
PREFILLING = after(ADMITTED, ev.WorkerChosen(E1, "a-1", 0))
TRANSFERRING = after(ADMITTED, ev.WorkerChosen(E1, "a-1", 0, "p-1"))
DECODING = after(PREFILLING, ev.TokensArrived(E1, "a-1", 0, 5))
MIGRATING = after(DECODING, ev.LaunchLost("a-1", Break.FAULT, "rank 1 died"))
WAITING = after(MIGRATING, ev.NoWorker(E2, ErrorType.UNAVAILABLE, "none"))
CANCELLING = after(DECODING, ev.CancelRequested("client"))
