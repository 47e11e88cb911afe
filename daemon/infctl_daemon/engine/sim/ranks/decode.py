"""One decode iteration over the batch, and the updates that it emits.

Each token gets its own update, unless its text may still become a stop string or the stream asked for fewer frames. A
finished request generates nothing more in that iteration. With speculative decoding, an update holds all the tokens
that the step has verified: the same ones as without it, but a varying number at once.
"""

from typing import Any

from infctl_daemon.engine.sim.ranks.request import Finish, Request
from infctl_daemon.engine.sim.sampling.token_fault import TokenFault
from infctl_daemon.engine.sim.sampling.tokens import mix


def decode_step(
    batch: list[Request], steps: int, fault: TokenFault | None, drafts: int = 1
) -> tuple[list[tuple[Any, ...]], list[Request]]:
    """Run `steps` steps of up to `drafts` tokens; return the updates in order and the requests that finished."""
    updates: list[tuple[Any, ...]] = []
    finished: list[Request] = []
    finished_ids: set[int] = set()
    for _ in range(steps):
        live = [r for r in batch if id(r) not in finished_ids] if finished_ids else batch
        for request in live:
            finish = request.step_plain() if request.plain and not fault else request.step(fault)
            if drafts > 1:
                for _ in range(mix(request.state + drafts) % drafts):
                    finish = finish or request.step(fault)
            if finish is not None:
                finished.append(request)
                finished_ids.add(id(request))
                updates.append(_update(request, finish))
            elif request.due():
                updates.append(_update(request, None))
    return updates, finished


def _update(request: Request, finish: Finish | None) -> tuple[Any, ...]:
    opening = None if request.opened else request.trim
    request.opened = True
    new_ids = request.out[request.sent :]
    request.sent = len(request.out)
    logs = None
    if request.logprob_request is not None:
        logs = (request.input_logs if opening is not None else None, request.output_logs)
        request.output_logs = []
    base = (len(request.ids), request.cached, request.retractions, request.cached_details)
    return (request.rid, new_ids, finish, base, opening, logs)
