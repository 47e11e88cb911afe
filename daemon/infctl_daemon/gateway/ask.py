"""Requests that any worker of one variant can answer, such as rendering a chat.

A worker that is slow is waited for, as it would be without a gateway. A request goes to another one if the first fails
or leaves routing, and after a worker may have begun on it, to one more at most: it may be what blocks them.
"""

from __future__ import annotations

import asyncio
import io
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import aiohttp
import msgspec
import structlog

from infctl.domain.model import EndpointState
from infctl.domain.request_events import Break
from infctl.domain.routing import Wanted
from infctl.store.records import EndpointRecord
from infctl_daemon.gateway.core import Core
from infctl_daemon.runtime.log import about

log = structlog.get_logger()
TRIES = 3
TIMEOUT = 60.0
BYTES_PER_SECOND = 50_000  # what a worker on an overloaded machine renders and encodes at least
LOOK_EVERY = 0.25
ANSWER_LIMIT = 64 * 1024 * 1024
_encode = msgspec.json.Encoder().encode


class Unanswered(Exception):
    """No worker said anything of use; the message is about the last one."""


class TimedOut(Unanswered):
    """The time is over. The request must not go to another worker."""


class _Stalled(Exception):
    """The worker left routing without an answer, and another one is ready."""


@dataclass(frozen=True, slots=True)
class Reply:
    group: str
    status: int
    said: bytes


async def ask(
    core: Core,
    like: EndpointRecord,
    path: str,
    body: dict[str, Any],
    pin: str = "",
    *,
    refusals: Sequence[int] = (),
    once: bool = False,
) -> Reply:
    """POST to workers of the same variant as `like` until one answers with 200 or one of `refusals`.

    `once`: what one worker has received goes to no other. Raises Unanswered.
    """
    data = _encode(body)
    passed: set[str] = set()
    lost, why = 0, "none is ready"
    for _ in range(TRIES):
        revision = core.fleet.revisions.resolve(like.revision, like.tokenizer)
        wanted = Wanted(like.model, revision, like.tokenizer_digest, exclude_launches=frozenset(passed))
        if (record := core.any_worker(wanted, pin)) is None:
            break
        passed.add(record.launch)
        try:
            status, said = await _wait(core, record, path, data, pin, may_leave=not (once or lost))
        except TimeoutError:
            raise TimedOut(f"{record.group} did not answer within {_allowed(data):.0f} s") from None
        except (aiohttp.ClientError, OSError, _Stalled) as error:
            why = f"{record.group} did not answer ({type(error).__name__.lstrip('_')})"
            if isinstance(error, aiohttp.ClientConnectorError):
                core.worker_suspect(record.launch, Break.REFUSED, str(error))
            elif once or (lost := lost + 1) > 1:
                break
            continue
        if status == 200 or status in refusals:
            return Reply(record.group, status, said)
        if status in (401, 403):
            core.worker_suspect(record.launch, Break.UNAUTHORIZED, f"{path}: {status}")
        why = f"{record.group} answered {status}"
        log.warning("worker.no_answer", **about(record), path=path, status=status)
    raise Unanswered(why)


def _allowed(data: bytes) -> float:
    return TIMEOUT + len(data) / BYTES_PER_SECOND


async def _wait(
    core: Core, record: EndpointRecord, path: str, data: bytes, pin: str, *, may_leave: bool
) -> tuple[int, bytes]:
    """Return the status and body of one worker's response. Raises _Stalled, TimeoutError and what aiohttp raises."""
    posting = asyncio.create_task(_post(core, record, path, data))
    # A large request blocks the worker's event loop, which takes the worker out of routing: that is no reason to leave.
    wait = LOOK_EVERY + len(data) / BYTES_PER_SECOND
    try:
        while may_leave and not (await asyncio.wait([posting], timeout=wait))[0]:
            wait = LOOK_EVERY
            states = {e.launch: e.state for e in core.fleet.endpoints() if e.model == record.model}
            working = states.get(record.launch) in (EndpointState.READY, EndpointState.DRAINING)
            gone = core.fleet.record(record.launch) is None
            if gone or (not working and not pin and EndpointState.READY in states.values()):
                raise _Stalled
        return await posting
    finally:
        posting.cancel()


async def _post(core: Core, record: EndpointRecord, path: str, data: bytes) -> tuple[int, bytes]:
    headers = {"authorization": f"Bearer {core.fleet.api_key(record.launch)}", "content-type": "application/json"}
    limit = aiohttp.ClientTimeout(total=_allowed(data))
    body = data if len(data) < 2**20 else io.BytesIO(data)  # aiohttp warns of large bytes
    async with core.http.post(f"{record.url}{path}", data=body, headers=headers, timeout=limit) as answer:
        said = bytearray()
        while len(said) < ANSWER_LIMIT and (more := await answer.content.readany()):
            said += more
        return answer.status, bytes(said)
