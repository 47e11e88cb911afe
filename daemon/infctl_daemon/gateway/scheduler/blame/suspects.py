"""Blames requests for crashes, and says where a suspect may run. The rules are in `domain.request.poison`."""

import hashlib
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary, WeakValueDictionary

import structlog
from msgspec import json, structs

from infctl.domain.ids import request_of
from infctl.domain.model import EndpointState
from infctl.domain.request import events as ev
from infctl.domain.request import poison
from infctl.domain.request.poison import MARKS_FOR_REFUSAL, MAX_LAUNCHES, PoisonCounts, has_just_started
from infctl.domain.routing.trial import WATCH_FOR
from infctl.store.records.poison import PoisonRecord
from infctl.store.stamp import now_ms, text_of
from infctl_daemon.gateway.auth.principal import ROLLOUT_PROBE
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.recent_counts import RecentCounts
from infctl_daemon.gateway.routing.watcher import RoutingWatcher
from infctl_daemon.gateway.scheduler.blame.verdict_store import TTL_SECONDS, VerdictStore
from infctl_daemon.gateway.scheduler.queues.launch_watch import LaunchWatch
from infctl_daemon.gateway.streams.registry import StreamObserver
from infctl_daemon.gateway.streams.stream import Stream

log = structlog.get_logger()
MAX_RECORDS = 4096  # the streams of several full decode nodes
MAX_SUSPECTS = 8  # if more were starting in its previous crash, their number is a likelier cause than one request
RENEW_SECONDS = 300.0  # at most one write in this time, however often a refused request comes
MAX_WAIT = 30.0  # seconds behind other suspects: a dozen long prefills, and less than clients' timeouts
MAX_DELAY_SECONDS = 7.5  # three such prefills: few crashes have over four suspects, and their clients may have left
NOT_REPLAYED = "this request may have crashed it, so it was not sent again"


@dataclass(eq=False)
class Suspects(StreamObserver):
    """`verdicts` has the suspects of all gateways by their digests, so that sending one again buys no more crashes.

    `crashes` has the launches that crashed under one of our streams, or under an earlier copy of its request.
    `likely_causes` has the streams that get no further attempt, each with its error once it has been judged.
    """

    context: GatewayContext
    table: RoutingWatcher
    launches: LaunchWatch
    verdicts: VerdictStore[PoisonRecord]
    crashes: WeakKeyDictionary[Stream, tuple[str, ...]] = field(default_factory=WeakKeyDictionary)
    likely_causes: WeakKeyDictionary[Stream, ev.Condemned | None] = field(default_factory=WeakKeyDictionary)
    _digests: WeakKeyDictionary[Stream, str] = field(default_factory=WeakKeyDictionary)
    _starts_at: WeakKeyDictionary[Stream, float] = field(default_factory=WeakKeyDictionary)
    _behind_since: WeakKeyDictionary[Stream, float] = field(default_factory=WeakKeyDictionary)
    _last_sent: WeakValueDictionary[str, Stream] = field(default_factory=WeakValueDictionary)  # by model
    _starting: RecentCounts[str] = field(default_factory=lambda: RecentCounts(TTL_SECONDS))  # by crashed launch
    _refused: RecentCounts[str] = field(default_factory=lambda: RecentCounts(WATCH_FOR))  # by model
    _finished: dict[str, int] = field(default_factory=dict)  # by model, while it has such refusals

    def digest(self, stream: Stream) -> str:
        """Identify what the engine gets, apart from the seed, which the gateway may have drawn."""
        if stream not in self._digests:
            request = stream.job.request
            sampling = {name: value for name, value in request.sampling.items() if name != "sampling_seed"}
            content = request.model, sampling, request.max_new, request.extra, list(stream.job.prompt_ids)
            self._digests[stream] = hashlib.sha256(json.encode(content)).hexdigest()[:32]
        return self._digests[stream]

    def _find_record(self, stream: Stream) -> PoisonRecord | None:
        """A record ends with the template whose engines crashed. Comparing lengths first spares most of the hashing."""
        lengths = (record.prompt_tokens for record in self.verdicts.records.values())
        may_be_known = stream in self._digests or stream.job.prompt_tokens in lengths
        record = self.verdicts.get(self.digest(stream)) if may_be_known else None
        templates = (group.template_hash for group in self.launches.groups.values())
        return record if record and (not record.template_hash or record.template_hash in templates) else None

    def _find_suspect(self, stream: Stream) -> PoisonRecord | None:
        """Return the stream's record for as long as it is a suspect, which ends with its first decode step."""
        record = self._find_record(stream) if stream in self.crashes and has_just_started(len(stream.tokens)) else None
        return record if record and record.marks else None

    def _remember(self, stream: Stream, group: str, marks: int) -> None:
        """Store its crashes. If a rollout's probe crashes, the template is at fault."""
        if stream.caller.principal is ROLLOUT_PROBE:
            return
        records = self.verdicts.records
        if len(records) >= MAX_RECORDS:
            self.verdicts.delete(min(records, key=lambda digest: (records[digest].marks, records[digest].at)))
        spec = self.launches.groups.get(group)
        record = PoisonRecord(
            digest=self.digest(stream), model=stream.job.request.model, prompt_tokens=stream.job.prompt_tokens,
            output_tokens=len(stream.tokens), stream=stream.id, principal=stream.caller.principal.name,
            launches=self.crashes[stream], marks=marks, group=group, template_hash=spec.template_hash if spec else "",
        )  # fmt: skip
        self._put(record)

    def _put(self, record: PoisonRecord) -> None:
        if record.marks >= MARKS_FOR_REFUSAL:
            seconds = poison.choose_refusal_seconds(record.marks, is_poison=record.is_refused)
            record = structs.replace(record, refused_until=text_of(now_ms() + 1000 * seconds))
        self.verdicts.put(record.digest, record)

    def add_crash(self, stream: Stream, launch: str, group: str, *, is_starting: bool) -> bool:
        """Count a crash or a hang against a stream that was in it. Return whether the stream is a likely cause."""
        record = self._find_record(stream) if is_starting or stream in self.crashes else None
        earlier = record.launches if record and is_starting else self.crashes.get(stream, ())
        crashes = self.crashes[stream] = tuple(dict.fromkeys((*earlier, launch)))[-MAX_LAUNCHES:]
        if not is_starting and len(crashes) == 1 and not self._refuse(record):
            return False  # but two crashes are rarely chance, and a replay may cost a third engine
        if record and (launch in record.launches or self._refuse(record)):  # a copy has been counted
            return True
        marks = poison.count_marks(record.marks if record else 0, len(crashes), is_starting=is_starting)
        self._remember(stream, group, marks)
        if marks:
            log.info("stream.suspected", request_id=request_of(stream.id) or stream.id, marks=marks, launches=crashes)
        if marks >= MARKS_FOR_REFUSAL:
            self._refused.add(stream.job.request.model, self.context.now())
        return True

    def list_refused(self, launch: str) -> list[PoisonRecord]:
        """Return the requests that this crash has got refused."""
        records = self.verdicts.records.values()
        return [record for record in records if record.marks >= MARKS_FOR_REFUSAL and launch in record.launches[-1:]]

    def excuse(self, launches: Collection[str], kept: Collection[PoisonRecord] = ()) -> None:
        """Forget crashes that the load or a refused request explains, except in the `kept` records."""
        for stream, crashes in list(self.crashes.items()):
            if self._find_record(stream) not in kept:
                self.crashes[stream] = tuple(launch for launch in crashes if launch not in launches)
                if crashes and crashes[-1] in launches:
                    self.likely_causes.pop(stream, None)
        for record in list(self.verdicts.records.values()):
            if record.launches and record.launches[-1] in launches and record not in kept:
                self.verdicts.delete(record.digest)

    def excuse_faulty_gpus(self) -> None:
        """A GPU may be found faulty only after the crashes that it has caused."""
        groups = self.launches.list_groups_on_faulty_gpus()
        records = (record for record in self.verdicts.records.values() if record.group in groups)
        self.excuse({launch for record in records for launch in record.launches[-1:]})

    def judge(self, launch: str, streams: Sequence[Stream], why: str) -> None:
        """Give these likely causes their errors, or clear them. Other gateways' suspects must be stored by now."""
        self.excuse_faulty_gpus()
        refused = self.list_refused(launch)
        explained = {crashed for record in refused for crashed in record.launches}
        records = list(self.verdicts.records.values())
        now = self.context.now()
        starting = sum(record.marks > 0 and launch in record.launches for record in records)
        self._starting.add(launch, now, starting - self._starting.totals(now)[launch])  # it may be judged twice
        starting_before = self._starting.totals(now)[refused[0].launches[-2:][0]] if refused else 0
        doubtful = [record for record in records if _may_be_poison_too(record, launch, explained, starting_before)]
        self.excuse(explained, refused + doubtful)
        unjudged = (stream for stream in streams if not self.likely_causes.get(stream))  # a pair can crash twice
        if len(refused) == 1 and refused[0] in map(self._find_record, unjudged) and starting_before <= MAX_SUSPECTS:
            self._put(structs.replace(refused[0], is_refused=True))
            log.error("stream.poison", stream=refused[0].stream, why=why)
        for stream in streams:
            if refusal := self._refuse(self._find_record(stream), f"{why}; "):
                self.likely_causes[stream] = refusal
            elif launch in self.crashes.get(stream, ()):
                self.likely_causes[stream] = ev.Condemned(f"{why}; {NOT_REPLAYED}", is_proven=False)
            else:
                self.likely_causes.pop(stream, None)

    def check(self, stream: Stream) -> ev.Condemned | ev.LaunchAwaited | None:
        """Return what keeps a stream from its next attempt. A new copy of a request takes over its crashes here."""
        if stream in self.likely_causes:
            return self.likely_causes[stream] or ev.LaunchAwaited(stream.state.epoch)
        if not has_just_started(len(stream.tokens)) or (record := self._find_record(stream)) is None:
            return None
        self.crashes[stream] = record.launches
        is_judging = None in self.likely_causes.values()  # that may clear it, or prove it poison
        return ev.LaunchAwaited(stream.state.epoch) if is_judging and record.marks else self._refuse(record)

    def _refuse(self, record: PoisonRecord | None, prefix: str = "") -> ev.Condemned | None:
        """A record lasts while its request keeps coming, so that the next refusal is longer."""
        if record is None or (seconds := self.verdicts.seconds_until(record.digest, record.refusal_end)) <= 0:
            return None
        end = text_of(now_ms() + 1000 * seconds)
        if -self.verdicts.seconds_until(record.digest, record.at) > RENEW_SECONDS:
            self.verdicts.put(record.digest, structs.replace(record, refused_until=end))
        deed = "has crashed engines" if record.is_refused else "was one of several that may have crashed engines"
        why = f"{prefix}this request {deed}, and is refused until {end} (digest {record.digest})"
        return ev.Condemned(why, is_proven=record.is_refused)

    def find_barred_launches(self, stream: Stream) -> Sequence[str]:
        """Keep suspects from the oldest ready launch. All gateways choose the same, so it outlasts any of them."""
        if (suspect := self._find_suspect(stream)) is None:
            return ()
        role = group.role if (group := self.launches.groups.get(suspect.group)) else ""  # any, if the group is gone
        ranks = [
            (endpoint.state is not EndpointState.READY, self.launches.claimed_at(endpoint.group), endpoint.launch)
            for endpoint in self.table.endpoints()
            if endpoint.model == suspect.model and role in ("", endpoint.role)
        ]
        return [min(ranks)[-1]] if ranks and self.launches.has_several_groups(suspect.model, role) else ()

    def must_wait(self, stream: Stream, *, has_group: bool, has_slot: bool) -> bool:
        """Suspects start apart, so that a second crash does not get innocent ones refused."""
        if not has_group:
            self._starts_at.pop(stream, None)  # its delay begins anew when it has one
        if not has_slot or (suspect := self._find_suspect(stream)) is None:
            self._behind_since.pop(stream, None)
            return False
        now = self.context.now()
        if stream not in self._starts_at:  # other gateways' suspects come at the same moment, and sort the same way
            records = (record for record in self.verdicts.records.values() if record.marks)
            digests = sorted(record.digest for record in records if record.launches[-1:] == suspect.launches[-1:])
            place = digests.index(suspect.digest) if self.table.cluster_load.peer_load.gateways > 1 else 0
            self._starts_at[stream] = now + MAX_DELAY_SECONDS * place / max(3, len(digests) - 1)
        ahead = self._last_sent.get(suspect.model, stream)
        is_behind = ahead is not stream and (ahead.attempt or ahead.preparation) and self._find_suspect(ahead)
        if now < self._starts_at[stream] or (is_behind and now - self._behind_since.setdefault(stream, now) < MAX_WAIT):
            return True
        self._last_sent[suspect.model] = stream
        return False

    def closed(self, stream: Stream) -> None:
        if stream.finish_reason and stream.job.request.model in self._finished and not stream.caller.pin:
            self._finished[stream.job.request.model] += 1
        if not self.crashes.get(stream) or (stream in self.likely_causes and not stream.finish_reason):
            return
        record = self._find_record(stream)
        has_passed = record and record.marks == len(record.launches) and not has_just_started(len(stream.tokens))
        if record is None and stream.state.owned and not stream.finish_reason:  # its client may send it again
            self._remember(stream, stream.placement.group, 0)
        elif record and stream.finish_reason and not (record.is_refused and self._refuse(record)):
            self.verdicts.delete(record.digest)
        elif record and has_passed and not self._refuse(record):  # all its crashes were in its start
            self._put(structs.replace(record, marks=0, is_refused=False))

    def count_by_model(self) -> dict[str, PoisonCounts]:
        """The controller does not blame a new template for the crashes of a few requests."""
        refused = self._refused.totals(self.context.now())
        self._finished = {model: self._finished.get(model, 0) for model in refused}
        return {model: PoisonCounts(count, self._finished[model]) for model, count in refused.items()}

    def stats(self) -> dict[str, object]:
        suspects = [stream for stream in self.crashes if self._find_suspect(stream) and not stream.ended.is_set()]
        return {"suspects": len(suspects), "trials": {each.placement.launch: 1 for each in suspects if each.attempt}}


def _may_be_poison_too(record: PoisonRecord, launch: str, explained: set[str], starting_before: int) -> bool:
    """Check whether a request still counts after the crash of `launch` has got another one refused."""
    if launch in record.launches:  # one of several may be starting again by chance, so this one's two crashes stay
        return starting_before > 1 and len(explained.intersection(record.launches)) > 1
    return record.marks == 1  # it has yet to pass its prefill, and bad requests often come together
