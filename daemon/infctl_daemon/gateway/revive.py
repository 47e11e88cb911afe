"""A request made again from what the store has of it: one that goes on here, or one that has ended and is still
shown.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from infctl.domain import request as machine
from infctl.domain import request_events as ev
from infctl.domain.admission import Priority
from infctl.domain.ids import Epoch, request_of
from infctl.domain.model import Contract
from infctl.domain.replay import ANSWER_RESERVE, CONTEXT_RESERVE
from infctl.domain.request import TERMINAL, Phase
from infctl.domain.request_events import ErrorType
from infctl.domain.trace_context import read_traceparent
from infctl.store.records import StreamRecord
from infctl.store.stamp import ms_of, now_ms
from infctl.store.stream_records import PromptRecord
from infctl_daemon.gateway.asked import Job
from infctl_daemon.gateway.caller import Caller
from infctl_daemon.gateway.calls import Call
from infctl_daemon.gateway.core import Core
from infctl_daemon.gateway.forms import form_maker
from infctl_daemon.gateway.kept import KeptAnswer
from infctl_daemon.gateway.order import Served
from infctl_daemon.gateway.principal import Principal
from infctl_daemon.gateway.script import Unreadable, read_back
from infctl_daemon.gateway.serve import detokenizer_of, pin, recovery_header
from infctl_daemon.gateway.stream import Stream
from infctl_daemon.gateway.wishes import JournalMode, Wishes


@dataclass(slots=True)
class Revived:
    """Not yet among the gateway's requests: `begin` makes it one."""

    core: Core
    call: Call
    records: Sequence[StreamRecord]
    sync: bool

    def begin(self) -> None:
        core = self.core
        core.calls.add(self.call)
        running = []
        for stream, record in zip(self.call.streams, self.records, strict=True):
            if stream.state.phase in TERMINAL:
                stream.ended.set()
                continue
            running.append((stream, record))
            core.enter(stream)
            core.recovery.take_over(stream, record.ends, record.said)
            stream.journal = JournalMode.SYNC if self.sync else JournalMode.INTERVAL
            core.ledger.follow(stream, sync=self.sync)
        if not running:
            core.calls.stream_ended(self.call.id)
        for stream, record in running:
            stream.feed(ev.TakenOver())
            if record.launch and record.rid:
                # its old gateway may stand still with the connection open; and a full engine has no room before
                for launch in filter(None, (record.launch, record.prefill)):
                    core.engines.abort(launch, record.rid, lambda: None)


def revive(core: Core, records: Sequence[StreamRecord], script: PromptRecord, answers: Sequence[KeptAnswer]) -> Revived:
    """`records` as they are to stand from now on, one for each of the answers.

    Raises ClientError where no group serves its model now, Unreadable where what was kept makes no request.
    """
    lead = records[0]
    began = next((record for record in records if record.revision), lead)
    served = core.variants.of_stream(began, ended=all(answer.whole for answer in answers))
    # It was admitted under the limits of that time; whether a worker has room for it now is a matter of routing.
    admitted = max(one.prompt_tokens + max(one.max_tokens + ANSWER_RESERVE, CONTEXT_RESERVE + 1) for one in records)
    limit = max(admitted, served.record.context_length)
    surface, bundle, jobs = read_back(script, replace(served.record, context_length=limit))
    if len(jobs) != len(records):
        raise Unreadable(f"{len(records)} of {len(jobs)} answers were kept")
    streams = [
        _stream(core, record, script, job, answer, served)
        for record, job, answer in zip(records, jobs, answers, strict=True)
    ]
    named = request_of(lead.stream) or lead.stream
    promises = [(stream.contract, stream.contract_reason) for stream in streams]
    headers = {"x-infctl-request-id": named, "x-infctl-recovery": recovery_header(promises)}
    form = form_maker(core, surface, bundle, script.created, served, named)
    call = Call(named, streams[0].caller.who, bundle, form, headers, streams, kept=True)
    return Revived(core, call, records, script.sync)


def _stream(
    core: Core, record: StreamRecord, script: PromptRecord, job: Job, answer: KeptAnswer, served: Served
) -> Stream:
    """Raises Unreadable."""
    tokens = answer.tokens
    try:
        contract = Contract(record.contract)
        priority = Priority(record.priority)
        deadline, started = ms_of(record.deadline_at), ms_of(record.started_at)
    except ValueError as error:
        raise Unreadable(str(error)) from None
    over = answer.whole
    wishes = Wishes(resume=script.resume, priority=priority, journal=JournalMode.SYNC if script.sync else None)
    state = machine.Request(
        id=record.stream,
        deadline=core.now() + (deadline - now_ms()) / 1000.0,
        migration_limit=core.limits.migrations,
        grace=core.limits.detach_grace if script.resume else 0.0,
        phase=Phase(record.state) if over else Phase.ADMITTED,
        epoch=Epoch(record.term, 0),
        committed=len(tokens),
        migrations=record.migrations,
        readers=0,
    )
    caller = Caller(Principal(record.principal), wishes, trace=read_traceparent(script.trace))
    stream = Stream(core, state, job, detokenizer_of(job, served), (contract, record.contract_reason), caller)
    stream.started_ms = started
    stream.allowed = (deadline - started) / 1000.0
    stream.chain = tuple(record.chain[:-1])
    pin(stream, served)
    stream.engine_version = record.engine_version
    if job.logprobs is not None:
        job.logprobs.restore(answer.logprobs, answer.about_prompt)
    stream.restore(tokens)
    if over and record.state == Phase.COMPLETED:
        stream.finished(record.finish_reason, record.matched)
    elif over:
        stream.error = _error(record.error)
    return stream


def _error(text: str) -> tuple[ErrorType, str]:
    """As the record has it: type and message."""
    kind, _, message = text.partition(": ")
    try:
        return ErrorType(kind), message
    except ValueError:
        return ErrorType.UNAVAILABLE, text or "it ended without a word"
