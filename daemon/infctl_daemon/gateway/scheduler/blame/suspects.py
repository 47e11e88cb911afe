"""Feeds crashes to the rules in `domain.routing.blame.poison`, and stores their verdicts."""

import hashlib
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from weakref import WeakKeyDictionary

import structlog
from msgspec import json, structs

from infctl.domain.ids import request_of
from infctl.domain.request import events as ev
from infctl.domain.request.phases import has_just_started
from infctl.domain.routing.blame import poison
from infctl.domain.routing.blame.poison import Crash, Evidence, History, PoisonCounts, Status, StreamBlame, Verdicts
from infctl.domain.routing.trial import WATCH_FOR
from infctl.store.records.poison import PoisonRecord
from infctl.store.stamp import now_ms, text_of
from infctl_daemon.gateway.auth.principal import ROLLOUT_PROBE
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.recent_counts import RecentCounts
from infctl_daemon.gateway.scheduler.blame.verdict_store import TTL_SECONDS, VerdictStore
from infctl_daemon.gateway.scheduler.queues.launch_watch import LaunchWatch
from infctl_daemon.gateway.streams.registry import StreamObserver
from infctl_daemon.gateway.streams.stream import Stream

log = structlog.get_logger()
MAX_RECORDS = 4096  # the streams of several full decode nodes
RENEW_SECONDS = 300.0  # at most one write in this time, however often a refused request comes
NOT_REPLAYED = "this request may have crashed it, so it was not sent again"
_NO_BLAME = StreamBlame()


@dataclass(eq=False)
class Suspects(StreamObserver):
    """`verdicts` has the histories of all gateways by digest, so that sending a request again buys no more crashes."""

    context: GatewayContext
    launches: LaunchWatch
    verdicts: VerdictStore[PoisonRecord]
    _streams: WeakKeyDictionary[Stream, StreamBlame] = field(default_factory=WeakKeyDictionary)
    _errors: WeakKeyDictionary[Stream, ev.Blamed] = field(default_factory=WeakKeyDictionary)  # of those that failed
    _digests: WeakKeyDictionary[Stream, str] = field(default_factory=WeakKeyDictionary)
    _starting: RecentCounts[str] = field(default_factory=lambda: RecentCounts(TTL_SECONDS))  # by crashed launch
    _refused: RecentCounts[str] = field(default_factory=lambda: RecentCounts(WATCH_FOR))  # by model
    _finished: dict[str, int] = field(default_factory=dict)  # by model, while it has such refusals

    # questions
    def crashes_of(self, stream: Stream) -> tuple[str, ...]:
        return self._streams.get(stream, _NO_BLAME).crashes

    def is_likely_cause(self, stream: Stream) -> bool:
        return self._streams.get(stream, _NO_BLAME).status is not Status.FREE

    def error_of(self, stream: Stream) -> ev.Blamed | None:
        return self._errors[stream] if self._streams.get(stream, _NO_BLAME).status is Status.FAILED else None

    def find_suspect(self, stream: Stream) -> PoisonRecord | None:
        """Return the stream's record for as long as it is a suspect, which ends with its first decode step."""
        record = self._find_record(stream) if stream in self._streams and has_just_started(len(stream.tokens)) else None
        return record if record and record.times_blamed else None

    def list_suspects(self) -> list[Stream]:
        return [stream for stream in self._streams if self.find_suspect(stream) and not stream.ended.is_set()]

    def list_refused(self, launch: str) -> list[History]:
        """Return the requests that this crash has got refused."""
        return list(poison.find_refused(self._read_histories(), launch).values())

    def count_by_model(self) -> dict[str, PoisonCounts]:
        """Count the recent refusals, so that the controller does not blame a new template for a few requests."""
        refused = self._refused.totals(self.context.now())
        self._finished = {model: self._finished.get(model, 0) for model in refused}
        return {model: PoisonCounts(count, self._finished[model]) for model, count in refused.items()}

    # events
    def add_crash(self, stream: Stream, launch: str, group: str, *, is_starting: bool, is_hang: bool = False) -> None:
        """Count a crash or a hang against a stream that was in it."""
        may_have_record = is_starting or stream in self._streams  # hashing all prompts would delay their failover
        history = self._find_history(stream) if may_have_record else None
        now = self.context.now()
        before = self._streams.get(stream, _NO_BLAME)
        self._streams[stream], history = poison.blame(
            before, history, launch, now, is_starting=is_starting, is_hang=is_hang
        )
        if history is None:
            return
        self._create_record(stream, group, history)
        _log_suspect(stream, history)
        if history.is_refused(now):
            self._refused.add(stream.job.request.model, now)

    def judge(self, launch: str, likely_causes: Sequence[Stream], why: str) -> None:
        """Give these streams their errors, or clear them. Other gateways' suspects must be stored by now."""
        self.clear_faulty_gpus()
        now = self.context.now()
        evidence = self._gather_evidence()
        verdicts = poison.judge(evidence, Crash(launch, likely_causes), now)
        self._starting.add(launch, now, verdicts.starting - evidence.starting.get(launch, 0))  # it may be judged twice
        self._apply(verdicts)
        for digest in verdicts.proven:
            log.error("stream.poison", stream=self.verdicts.records[digest].stream, why=why)
        for stream in filter(self.is_likely_cause, likely_causes):
            refusal = self._renew_refusal(self._find_record(stream), f"{why}; ")
            self._errors[stream] = refusal or ev.Blamed(f"{why}; {NOT_REPLAYED}", is_proven=False)

    def clear(self, launches: Collection[str]) -> None:
        """Take back crashes that no request has caused."""
        if launches:
            self._apply(poison.clear(self._gather_evidence(), launches))

    def clear_faulty_gpus(self) -> None:
        """Take back the crashes on faulty GPUs, which may be found only after the crashes that they have caused."""
        groups = self.launches.list_groups_on_faulty_gpus()
        records = (record for record in self.verdicts.records.values() if record.group in groups)
        self.clear({record.launches[-1] for record in records if record.launches})

    def release(self, stream: Stream) -> None:
        """Let a likely cause have another attempt."""
        if stream in self._streams:
            self._streams[stream] = replace(self._streams[stream], status=Status.FREE)

    def admit(self, stream: Stream) -> ev.Blamed | ev.LaunchAwaited | None:
        """Return what keeps a stream from its next attempt. A new copy of a request takes over its crashes here."""
        if self.is_likely_cause(stream):
            return self.error_of(stream) or ev.LaunchAwaited(stream.state.epoch)
        if not has_just_started(len(stream.tokens)) or (record := self._find_record(stream)) is None:
            return None
        history = self._read_history(record)
        now = self.context.now()
        if stream not in self._streams and not history.is_refused(now):
            _log_suspect(stream, history)  # or nothing would tell why this copy waits beside a ready group
        self._streams[stream] = StreamBlame(history.crashes)
        is_any_pending = any(other.status is Status.PENDING for other in self._streams.values())
        status = poison.admit(history, now, is_any_pending=is_any_pending)
        if status is Status.PENDING:
            return ev.LaunchAwaited(stream.state.epoch)
        return self._renew_refusal(record) if status is Status.FAILED else None

    def closed(self, stream: Stream) -> None:
        has_finished = bool(stream.finish_reason)
        if has_finished and stream.job.request.model in self._finished and not stream.caller.pin:
            self._finished[stream.job.request.model] += 1
        if not self.crashes_of(stream):
            return
        record = self._find_record(stream)
        before = self._read_history(record) if record else None
        is_starting = has_just_started(len(stream.tokens))
        after = poison.settle(
            self._streams[stream], before, self.context.now(), has_finished=has_finished, is_starting=is_starting
        )
        if record and after is None:
            self.verdicts.delete(record.digest)
        elif record and after and after != before:
            self._write(record, after)
        elif record is None and after and stream.state.owned:
            self._create_record(stream, stream.placement.group, after)

    # records
    def digest(self, stream: Stream) -> str:
        """Identify what the engine gets, apart from the seed, which the gateway may have drawn."""
        if stream not in self._digests:
            request = stream.job.request
            sampling = {name: value for name, value in request.sampling.items() if name != "sampling_seed"}
            content = request.model, sampling, request.max_new, request.extra, list(stream.job.prompt_ids)
            self._digests[stream] = hashlib.sha256(json.encode(content)).hexdigest()[:32]
        return self._digests[stream]

    def _find_record(self, stream: Stream) -> PoisonRecord | None:
        """Return the record of the stream's request, unless the template whose engines crashed has been replaced."""
        lengths = (record.prompt_tokens for record in self.verdicts.records.values())
        may_be_known = stream in self._digests or stream.job.prompt_tokens in lengths  # spares most of the hashing
        record = self.verdicts.get(self.digest(stream)) if may_be_known else None
        templates = (group.template_hash for group in self.launches.groups.values())
        return record if record and (not record.template_hash or record.template_hash in templates) else None

    def _find_history(self, stream: Stream) -> History | None:
        return self._read_history(record) if (record := self._find_record(stream)) else None

    def _read_history(self, record: PoisonRecord) -> History:
        history = History(record.launches, record.times_blamed, record.is_proven)
        seconds_left = self._count_refusal_seconds(record)
        return replace(history, refused_until=self.context.now() + seconds_left) if seconds_left > 0 else history

    def _read_histories(self) -> dict[str, History]:
        return {digest: self._read_history(record) for digest, record in self.verdicts.records.items()}

    def _count_refusal_seconds(self, record: PoisonRecord) -> float:
        return self.verdicts.seconds_until(record.digest, record.refusal_end)

    def _gather_evidence(self) -> Evidence[Stream]:
        streams = dict(self._streams)
        digests = {stream: record.digest for stream in streams if (record := self._find_record(stream))}
        return Evidence(self._read_histories(), streams, digests, self._starting.totals(self.context.now()))

    def _apply(self, verdicts: Verdicts[Stream]) -> None:
        self._streams.update(verdicts.streams)
        for digest in verdicts.cleared:
            self.verdicts.delete(digest)
        for digest, history in verdicts.proven.items():
            self._write(self.verdicts.records[digest], history)

    def _create_record(self, stream: Stream, group: str, history: History) -> None:
        if stream.caller.principal is ROLLOUT_PROBE:  # if that crashes an engine, the template is at fault
            return
        records = self.verdicts.records
        if len(records) >= MAX_RECORDS:
            self.verdicts.delete(min(records, key=lambda digest: (records[digest].times_blamed, records[digest].at)))
        spec = self.launches.groups.get(group)
        record = PoisonRecord(
            digest=self.digest(stream), model=stream.job.request.model, prompt_tokens=stream.job.prompt_tokens,
            output_tokens=len(stream.tokens), stream=stream.id, principal=stream.caller.principal.name,
            group=group, template_hash=spec.template_hash if spec else "",
        )  # fmt: skip
        self._write(record, history)

    def _write(self, record: PoisonRecord, history: History) -> None:
        seconds_left = history.refused_until - self.context.now()
        refused_until = text_of(now_ms() + 1000 * seconds_left) if seconds_left > 0 else record.refused_until
        record = structs.replace(
            record, launches=history.crashes, times_blamed=history.times_blamed, is_proven=history.is_proven,
            refused_until=refused_until,
        )  # fmt: skip
        self.verdicts.put(record.digest, record)

    def _renew_refusal(self, record: PoisonRecord | None, prefix: str = "") -> ev.Blamed | None:
        """Return the error of a refused request, and keep its record, so that its next refusal is longer."""
        if record is None or (seconds_left := self._count_refusal_seconds(record)) <= 0:
            return None
        end = text_of(now_ms() + 1000 * seconds_left)
        if -self.verdicts.seconds_until(record.digest, record.at) > RENEW_SECONDS:
            self.verdicts.put(record.digest, structs.replace(record, refused_until=end))
        reason = "has crashed engines" if record.is_proven else "was one of several that may have crashed engines"
        why = f"{prefix}this request {reason}, and is refused until {end} (digest {record.digest})"
        return ev.Blamed(why, is_proven=record.is_proven)


def _log_suspect(stream: Stream, history: History) -> None:
    if history.times_blamed:
        request_id = request_of(stream.id) or stream.id
        log.info("stream.suspected", request_id=request_id, times=history.times_blamed, launches=history.crashes)
