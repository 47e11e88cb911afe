"""Rebuilds a request from etcd, to continue it here or to serve its finished output."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from infctl.domain.ids import Epoch, request_of
from infctl.domain.model import Contract
from infctl.domain.request import events as ev
from infctl.domain.request import machine
from infctl.domain.request.events import ErrorType
from infctl.domain.request.machine import TERMINAL, Phase
from infctl.domain.request.replay import ANSWER_RESERVE, CONTEXT_RESERVE
from infctl.domain.request.trace_context import read_traceparent
from infctl.domain.routing.queues.admission import Priority
from infctl.store.records.cluster import StreamRecord
from infctl.store.records.streams import PromptRecord
from infctl.store.stamp import ms_of, now_ms
from infctl_daemon.gateway.auth.principal import Principal
from infctl_daemon.gateway.context import CAP, NO_PROGRESS, GatewayContext
from infctl_daemon.gateway.journal.prompt_record import UnreadablePromptRecord, restore_jobs
from infctl_daemon.gateway.journal.split_record import BLOCK_BYTES
from infctl_daemon.gateway.journal.token_log import TokenLog
from infctl_daemon.gateway.protocols.registry import APIS, ResponseInfo
from infctl_daemon.gateway.request.context import RequestContext
from infctl_daemon.gateway.request.generation import GenerationJob
from infctl_daemon.gateway.request.options import JournalMode, RequestOptions
from infctl_daemon.gateway.request.prepared import ServedVariant
from infctl_daemon.gateway.request.timeline import Stage, Timeline
from infctl_daemon.gateway.resume.stored_request import StoredChoice
from infctl_daemon.gateway.routing.variants import Variants
from infctl_daemon.gateway.routing.worker_rpc import WorkerRpc
from infctl_daemon.gateway.scheduler.dispatcher import Dispatcher
from infctl_daemon.gateway.scheduler.prepare import recovery_header
from infctl_daemon.gateway.streams.registry import StreamRegistry
from infctl_daemon.gateway.streams.request_registry import ClientRequest, RequestRegistry
from infctl_daemon.gateway.streams.stream import Stream


@dataclass(slots=True)
class RestoredRequest:
    """Not registered until `Restorer.begin`."""

    client_request: ClientRequest
    records: Sequence[StreamRecord]
    sync: bool


@dataclass(eq=False)
class Restorer:
    """Rebuilds a stored request first and starts it later, so that a takeover can still fail in between."""

    context: GatewayContext
    registry: StreamRegistry
    requests: RequestRegistry
    dispatcher: Dispatcher
    token_log: TokenLog
    variants: Variants
    rpc: WorkerRpc

    def restore(
        self, records: Sequence[StreamRecord], prompt_record: PromptRecord, choices: Sequence[StoredChoice]
    ) -> RestoredRequest:
        """Rebuild a request; `records` are the new records of its choices.

        Raises ClientError if no group serves its model, and UnreadablePromptRecord if the stored data is invalid.
        """
        lead = records[0]
        placed = next((record for record in records if record.revision), lead)
        served = self.variants.of_stream(placed, ended=all(choice.complete for choice in choices))
        # It was admitted under the limits of that time; whether a worker has room for it now is a matter of routing.
        admitted_length = max(
            record.prompt_tokens + max(record.max_tokens + ANSWER_RESERVE, CONTEXT_RESERVE + 1) for record in records
        )
        context_length = max(admitted_length, served.record.context_length)
        batch, jobs = restore_jobs(prompt_record, replace(served.record, context_length=context_length))
        if len(jobs) != len(records):
            raise UnreadablePromptRecord(f"{len(records)} of {len(jobs)} choices were stored")
        streams = [
            self._restore_stream(record, prompt_record, job, choice, served, readers=int(batch.background))
            for record, job, choice in zip(records, jobs, choices, strict=True)
        ]
        streams[0].fence.data.make_prompt = lambda: prompt_record
        streams[0].fence.data.prompt_bytes = BLOCK_BYTES + 4 * len(prompt_record.ids)  # it may have other large fields
        request_id = request_of(lead.stream) or lead.stream
        contracts = [(stream.contract, stream.contract_reason) for stream in streams]
        headers = {"x-infctl-request-id": request_id, "x-infctl-recovery": recovery_header(contracts)}
        encoder = partial(
            APIS[prompt_record.api].encoder, ResponseInfo(request_id, prompt_record.created, batch, served, self.rpc)
        )
        client_request = ClientRequest(
            request_id,
            streams[0].caller.principal,
            batch,
            encoder,
            headers,
            streams,
            retained=True,
            api=prompt_record.api,
        )
        return RestoredRequest(client_request, records, prompt_record.sync)

    def _restore_stream(
        self,
        record: StreamRecord,
        prompt_record: PromptRecord,
        job: GenerationJob,
        choice: StoredChoice,
        served: ServedVariant,
        readers: int,
    ) -> Stream:
        """Rebuild one stream; a background request counts as its own reader. Raises UnreadablePromptRecord."""
        tokens = choice.tokens
        try:
            contract = Contract(record.contract)
            priority = Priority(record.priority)
            deadline_ms = ms_of(record.deadline_at)
            started_ms = ms_of(record.started_at)
        except ValueError as error:
            raise UnreadablePromptRecord(str(error)) from None
        has_ended = choice.complete
        options = RequestOptions(
            resume=prompt_record.resume, priority=priority, journal=JournalMode.SYNC if prompt_record.sync else None
        )
        state = machine.Request(
            id=record.stream,
            deadline=self.context.now() + (record.no_progress or (deadline_ms - now_ms()) / 1000.0),
            migration_limit=self.context.limits.migrations,
            grace=self.context.limits.detach_grace if prompt_record.resume else 0.0,
            phase=Phase(record.state) if has_ended else Phase.ADMITTED,
            epoch=Epoch(record.term, 0),
            committed=len(tokens),
            migrations=record.migrations,
            readers=readers,
            no_progress=record.no_progress,
            checked=len(tokens),
            deadline_setting=NO_PROGRESS if record.no_progress else f"x-infctl-deadline or {CAP}",
        )
        principal = Principal(record.principal, key_id=prompt_record.key_id)
        caller = RequestContext(principal, options, trace=read_traceparent(prompt_record.trace))
        stream = self.dispatcher.new_stream(state, job, served, (contract, record.contract_reason), caller)
        stream.started_ms = started_ms
        stream.timeline = Timeline(self.context.now() - max(0.0, now_ms() - started_ms) / 1000.0, Stage.RECOVERY)
        job.cached = record.cached_tokens
        if job.request.images:
            job.image_tokens = record.prompt_tokens - len(job.prompt_ids)  # as its first worker counted them
        stream.timeout_seconds = (deadline_ms - started_ms) / 1000.0
        stream.regenerated_from = record.regenerated_from
        stream.chain = tuple(record.chain[:-1])
        stream.placement = replace(stream.placement, engine_version=record.engine_version)
        if job.logprobs is not None:
            job.logprobs.restore(choice.logprobs, choice.about_prompt)
        if job.request.parser_state and len(choice.deltas) != len(tokens):
            raise UnreadablePromptRecord(f"{len(choice.deltas)} deltas were stored for {len(tokens)} tokens")
        job.deltas = choice.deltas
        stream.fence.data.segment_starts = choice.segment_starts
        stream.restore(tokens)
        if has_ended and record.state == Phase.COMPLETED:
            stream.finished(record.finish_reason, record.matched)
        elif has_ended:
            stream.error = _parse_error(record.error)
        return stream

    def begin(self, restored: RestoredRequest) -> None:
        self.requests.add(restored.client_request)
        running = []
        for stream, record in zip(restored.client_request.streams, restored.records, strict=True):
            if stream.state.phase in TERMINAL:
                stream.timeline.enter(Stage.DELIVERY, self.context.now())
                stream.ended.set()
                continue
            running.append((stream, record))
            self.registry.add(stream)
            stream.journal = JournalMode.SYNC if restored.sync else JournalMode.INTERVAL
            self.token_log.follow(stream, sync=restored.sync)
        if not running:
            self.requests.stream_ended(restored.client_request.id)
        for stream, record in running:
            stream.feed(ev.TakenOver())
            if record.launch and record.rid:
                # the old gateway may be paused with its connection open, occupying a slot on the engine
                for launch in filter(None, (record.launch, record.prefill)):
                    self.dispatcher.abort(launch, record.rid, lambda: None)


def _parse_error(text: str) -> tuple[ErrorType, str]:
    """Parse a record's error into its type and message."""
    kind, _, message = text.partition(": ")
    try:
        return ErrorType(kind), message
    except ValueError:
        return ErrorType.UNAVAILABLE, text or "the stream ended without a recorded reason"
