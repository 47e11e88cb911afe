"""Blames requests for crashes, and says where a suspect may run. The rules are in `domain.request.poison`."""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary, WeakValueDictionary

import msgspec
import structlog
from msgspec.structs import replace

from infctl.domain.ids import request_of
from infctl.domain.model import Endpoint, EndpointState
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
from infctl_daemon.gateway.scheduler.launch_watch import LaunchWatch
from infctl_daemon.gateway.scheduler.verdict_store import VerdictStore
from infctl_daemon.gateway.streams.registry import StreamObserver
from infctl_daemon.gateway.streams.stream import Stream

log = structlog.get_logger()
MAX_RECORDS = 4096  # the streams of several full decode nodes
MAX_EXPLAINED = 256  # more crashes than a waiting request outlasts
RENEW_SECONDS = 300.0  # at most one write in this time, however often a refused request comes
MAX_WAIT_SECONDS = 30.0  # behind other suspects: a dozen long prefills, and less than clients' timeouts
START_SECONDS = MAX_WAIT_SECONDS / 12  # one such prefill, so that a suspect has crashed or passed before the next
MAX_DELAY_SECONDS = 3 * START_SECONDS  # few crashes have over four suspects, and their clients may have left
BARRED = "it may have crashed an engine, so it does not go to the last ready group"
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
    _explained: deque[str] = field(default_factory=lambda: deque(maxlen=MAX_EXPLAINED))  # launches
    _digests: WeakKeyDictionary[Stream, str] = field(default_factory=WeakKeyDictionary)
    _starts_at: WeakKeyDictionary[Stream, float] = field(default_factory=WeakKeyDictionary)
    _waiting_since: WeakKeyDictionary[Stream, float] = field(default_factory=WeakKeyDictionary)
    _last_sent: WeakValueDictionary[str, Stream] = field(default_factory=WeakValueDictionary)  # by model
    _refused: RecentCounts[str] = field(default_factory=lambda: RecentCounts(WATCH_FOR))  # by model
    _finished: dict[str, int] = field(default_factory=dict)  # by model, while it has such refusals

    # records
    def digest(self, stream: Stream) -> str:
        """Identify what the engine gets, apart from the seed, which the gateway may have drawn."""
        if stream not in self._digests:
            request = stream.job.request
            sampling = {name: value for name, value in request.sampling.items() if name != "sampling_seed"}
            content = request.model, sampling, request.max_new, request.extra, list(stream.job.prompt_ids)
            self._digests[stream] = hashlib.sha256(msgspec.json.encode(content)).hexdigest()[:32]
        return self._digests[stream]

    def _find_record(self, stream: Stream) -> PoisonRecord | None:
        """A record ends with the template whose engines crashed. Comparing lengths first spares most of the hashing."""
        lengths = (record.prompt_tokens for record in self.verdicts.records.values())
        may_be_known = stream in self._digests or stream.job.prompt_tokens in lengths
        if not may_be_known or (record := self.verdicts.records.get(self.digest(stream))) is None:
            return None
        templates = {"", *(group.template_hash for group in self.launches.groups.values())}
        has_expired = self.verdicts.seconds_until(record.digest, record.expires_at) <= 0
        return record if record.template_hash in templates and not has_expired else None

    def _find_suspect(self, stream: Stream) -> PoisonRecord | None:
        """Return the stream's record for as long as it is a suspect, which ends with its first decode step."""
        record = self._find_record(stream) if stream in self.crashes and has_just_started(len(stream.tokens)) else None
        return record if record and record.marks else None

    def _count_refusal_seconds(self, record: PoisonRecord) -> float:
        return max(0.0, self.verdicts.seconds_until(record.digest, record.refusal_end))

    def _remember(self, stream: Stream, group: str, marks: int) -> None:
        """Store its crashes, unless that adds no evidence. If a rollout's probe crashes, the template is at fault."""
        known = self._find_record(stream)
        is_known = known and (self.crashes[stream][-1] in known.launches or self._count_refusal_seconds(known))
        if is_known or stream.caller.principal is ROLLOUT_PROBE:
            return
        records = self.verdicts.records
        if known is None and len(records) >= MAX_RECORDS:
            self.verdicts.delete(min(records, key=lambda digest: (records[digest].marks, records[digest].at)))
        spec = self.launches.groups.get(group)
        record = PoisonRecord(
            digest=self.digest(stream), model=stream.job.request.model, prompt_tokens=stream.job.prompt_tokens,
            output_tokens=len(stream.tokens), stream=stream.id, principal=stream.caller.principal.name,
            launches=self.crashes[stream], marks=marks, rivals=known.rivals if known else 0,
            group=group, template_hash=spec.template_hash if spec else "",
        )  # fmt: skip
        self._put(record)

    def _put(self, record: PoisonRecord) -> PoisonRecord:
        if record.marks >= MARKS_FOR_REFUSAL:
            seconds = poison.choose_refusal_seconds(record.marks, is_poison=record.is_refused)
            record = replace(record, refused_until=text_of(now_ms() + 1000 * seconds))
        return self.verdicts.put(record.digest, record)

    # crashes
    def add_crash(self, stream: Stream, launch: str, group: str, *, is_starting: bool) -> None:
        """Count a crash against a stream that was in it."""
        record = self._find_record(stream) if is_starting or stream in self.crashes else None
        marks_before = record.marks if record else 0
        earlier = record.launches if record and is_starting else self.crashes.get(stream, ())
        if marks_before < MARKS_FOR_REFUSAL:  # or it is itself what explains them
            earlier = tuple(crashed for crashed in earlier if crashed not in self._explained)
        crashes = self.crashes[stream] = tuple(dict.fromkeys((*earlier, launch)))[-MAX_LAUNCHES:]
        marks = poison.count_marks(marks_before, len(crashes), is_starting=is_starting)
        if record and launch in record.launches:  # a copy was in this crash too
            marks = marks_before
        if is_starting or len(crashes) > 1:  # two crashes are rarely chance, and a replay may cost a third engine
            self.likely_causes[stream] = None
            self._remember(stream, group, marks)
        if marks:
            _log_suspect(stream, marks, crashes)
        if marks >= MARKS_FOR_REFUSAL:
            self._refused.add(stream.job.request.model, self.context.now())

    def _list_refused(self, launch: str) -> list[PoisonRecord]:
        records = self.verdicts.records.values()
        return [record for record in records if record.marks >= MARKS_FOR_REFUSAL and launch in record.launches[-1:]]

    def find_culprit(self, launch: str) -> PoisonRecord | None:
        """Return the request that stands out as the cause of this crash: the only one that it has got refused."""
        refused = self._list_refused(launch)
        return refused[0] if len(refused) == 1 and poison.is_poison(refused[0].marks, refused[0].rivals) else None

    def excuse(self, launches: Collection[str], *, ends_refusals: bool) -> None:
        """Clear the suspects of crashes that the load or a refused request explains."""
        self._explained.extend([launch for launch in launches if launch not in self._explained])
        for record in list(self.verdicts.records.values()):
            is_explained = record.launches and record.launches[-1] in launches
            if is_explained and (ends_refusals or record.marks < MARKS_FOR_REFUSAL):
                self.verdicts.delete(record.digest)

    def judge(self, launch: str, streams: Sequence[Stream], why: str) -> None:
        """Give these likely causes their errors, or clear them. Other gateways' suspects must be stored by now."""
        explained = {crashed for record in self._list_refused(launch) for crashed in record.launches}
        self.excuse(sorted(explained), ends_refusals=False)
        suspects = sum(record.marks > 0 and launch in record.launches for record in self.verdicts.records.values())
        culprit = self.find_culprit(launch)
        for stream in streams:
            record = self._find_record(stream)
            if record and record is culprit and not record.is_refused:
                record = self._put(replace(record, is_refused=True))
            elif record and suspects - 1 > record.rivals:
                record = self._put(replace(record, rivals=suspects - 1))
            if record and (refusal := self._refuse(record, f"{why}; ")):
                self.likely_causes[stream] = refusal
            elif launch in self._explained:
                self.likely_causes.pop(stream, None)
            else:
                self.likely_causes[stream] = ev.Condemned(f"{why}; {NOT_REPLAYED}", is_proven=False)

    # routing
    def find_refusal(self, stream: Stream) -> ev.Condemned | None:
        """Call this before each attempt. A new copy of a request takes over its crashes here."""
        if stream in self.likely_causes:
            return self.likely_causes[stream]
        if not has_just_started(len(stream.tokens)) or (record := self._find_record(stream)) is None:
            return None
        if record.marks and stream not in self.crashes:
            _log_suspect(stream, record.marks, record.launches)
        self.crashes[stream] = record.launches
        return None if self._is_judging else self._refuse(record)

    @property
    def _is_judging(self) -> bool:
        """Suspects wait meanwhile, since the verdict may clear them or prove them poison."""
        return None in self.likely_causes.values()

    def _refuse(self, record: PoisonRecord, prefix: str = "") -> ev.Condemned | None:
        """A record lasts while its request keeps coming, so that the next refusal is longer."""
        if not (seconds := self._count_refusal_seconds(record)):
            return None
        end = text_of(now_ms() + 1000 * seconds)
        if -self.verdicts.seconds_until(record.digest, record.at) > RENEW_SECONDS:
            self.verdicts.put(record.digest, replace(record, refused_until=end))
        deed = "has crashed engines" if record.is_refused else "was one of several that may have crashed engines"
        why = f"{prefix}this request {deed}, and is refused until {end} (digest {record.digest})"
        return ev.Condemned(why, is_proven=record.is_refused)

    def find_barred_launches(self, stream: Stream) -> Sequence[str]:
        """Keep suspects from the oldest ready launch. All gateways choose the same, so it outlasts any of them."""
        suspect = self._find_suspect(stream)
        if suspect is None or not self.launches.has_several_groups(suspect.model, self._find_role(suspect)):
            return ()
        return [endpoint.launch for endpoint in sorted(self._list_endpoints(suspect), key=self._order_by_age)[:1]]

    def _find_role(self, suspect: PoisonRecord) -> str:
        """Return the role of the group that crashed, or "" if that group is gone."""
        return group.role if (group := self.launches.groups.get(suspect.group)) else ""

    def _list_endpoints(self, suspect: PoisonRecord) -> list[Endpoint]:
        of_model = (endpoint for endpoint in self.table.endpoints() if endpoint.model == suspect.model)
        return [endpoint for endpoint in of_model if self._find_role(suspect) in ("", endpoint.role)]

    def _order_by_age(self, endpoint: Endpoint) -> tuple[bool, str, str]:
        generation = self.launches.generations.get(endpoint.group)
        return endpoint.state is not EndpointState.READY, generation.at if generation else "", endpoint.launch

    def must_wait(self, stream: Stream) -> bool:
        """Suspects start one after another, so that a second crash does not get innocent ones refused."""
        suspect = self._find_suspect(stream)
        if stream in self.likely_causes or (suspect and self._is_judging):
            return True
        if suspect is None:
            return False
        now = self.context.now()
        ready = {endpoint.launch for endpoint in self._list_endpoints(suspect) if endpoint.state is EndpointState.READY}
        if ready.issubset(self.find_barred_launches(stream)):
            self._starts_at.pop(stream, None)  # its delay begins when it has a group
        elif stream not in self._starts_at:
            self._starts_at[stream] = now + self._choose_delay(suspect)
        if now < self._starts_at.get(stream, now):
            return True
        ahead = self._last_sent.get(suspect.model, stream)
        if ahead is stream or not self._is_starting(ahead):
            self._waiting_since.pop(stream, None)
        elif now - self._waiting_since.setdefault(stream, now) < MAX_WAIT_SECONDS:
            return True
        self._last_sent[suspect.model] = stream
        return False

    def _choose_delay(self, suspect: PoisonRecord) -> float:
        """Other gateways' suspects come at the same moment, so each has a delay, in an order that all share."""
        if self.table.cluster_load.peer_load.gateways <= 1:
            return 0.0
        others = (record for record in self.verdicts.records.values() if record.marks == 1 and record is not suspect)
        rivals = [record.digest for record in others if record.launches[-1:] == suspect.launches[-1:]]
        place = sum(rival < suspect.digest for rival in rivals)
        return place * min(START_SECONDS, MAX_DELAY_SECONDS / max(1, len(rivals)))

    def _is_starting(self, stream: Stream) -> bool:
        return bool((stream.attempt or stream.preparation) and self._find_suspect(stream))

    def closed(self, stream: Stream) -> None:
        if stream.finish_reason and stream.job.request.model in self._finished and not stream.caller.pin:
            self._finished[stream.job.request.model] += 1
        if stream not in self.crashes:
            return
        record = self._find_record(stream)
        has_passed = not has_just_started(len(stream.tokens)) and stream not in self.likely_causes
        if record is None:
            is_unexplained = not set(self.crashes[stream]).issubset(self._explained)
            if is_unexplained and stream.state.owned and not stream.finish_reason:  # its client may send it again
                self._remember(stream, stream.placement.group, 0)
        elif stream.finish_reason and not (record.is_refused and self._count_refusal_seconds(record)):
            self.verdicts.delete(record.digest)
        elif has_passed and record.marks == len(record.launches) == 1:  # its client has left
            self._put(replace(record, marks=0))
        del self.crashes[stream]

    # reports
    def count_by_model(self) -> dict[str, PoisonCounts]:
        """The controller does not blame a new template for the crashes of a few requests."""
        refused = self._refused.totals(self.context.now())
        self._finished = {model: self._finished.get(model, 0) for model in refused}
        return {model: PoisonCounts(count, self._finished[model]) for model, count in refused.items()}

    def stats(self) -> dict[str, object]:
        attempts = [stream.attempt for stream in self._last_sent.values() if self._is_starting(stream)]
        return {
            "suspects": sum(not stream.ended.is_set() for stream in self.crashes if self._find_suspect(stream)),
            "trials": {attempt.placement.launch: 1 for attempt in attempts if attempt is not None},
        }


def _log_suspect(stream: Stream, marks: int, launches: Sequence[str]) -> None:
    log.info("stream.suspected", request_id=request_of(stream.id) or stream.id, marks=marks, launches=launches)
