"""Blames streams for crashes, and says where a suspect may run. The rules are in `domain.request.poison`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from weakref import WeakKeyDictionary

import structlog

from infctl.domain.ids import request_of
from infctl.domain.model import Endpoint, EndpointState
from infctl.domain.request import events as ev
from infctl.domain.request.poison import MARKS_FOR_REFUSAL, UNMARKED, PoisonCounts, Suspect, add_crash, has_just_started
from infctl.domain.routing.trial import WATCH_FOR
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.recent_counts import RecentCounts
from infctl_daemon.gateway.routing.watcher import RoutingWatcher
from infctl_daemon.gateway.scheduler.crash_history import CrashHistory
from infctl_daemon.gateway.scheduler.launch_watch import LaunchWatch
from infctl_daemon.gateway.streams.registry import StreamObserver
from infctl_daemon.gateway.streams.stream import Stream

log = structlog.get_logger()
MAX_WAIT_SECONDS = 30.0  # behind other suspects: a dozen long prefills, and less than clients' timeouts
START_SECONDS = MAX_WAIT_SECONDS / 12  # one such prefill, so that a suspect has crashed or passed before the next
MAX_DELAY_SECONDS = 3 * START_SECONDS  # few crashes have over four suspects, and their clients may have left
BARRED = "it may have crashed an engine, so it does not go to the last ready group"
NOT_REPLAYED = "this request may have crashed it, so it was not sent again"


def _log_suspect(stream: Stream, suspect: Suspect) -> None:
    request_id = request_of(stream.id) or stream.id
    log.info("stream.suspected", request_id=request_id, marks=suspect.marks, launches=suspect.launches)


@dataclass(eq=False)
class Suspects(StreamObserver):
    """`evidence` has the streams that were in a crash, or whose request was. Their clients may have left by then."""

    context: GatewayContext
    table: RoutingWatcher
    launches: LaunchWatch
    history: CrashHistory
    evidence: WeakKeyDictionary[Stream, Suspect] = field(default_factory=WeakKeyDictionary)
    _last_sent: dict[str, Stream] = field(default_factory=dict)  # by model
    _waiting_since: dict[Stream, float] = field(default_factory=dict)
    _starts_at: WeakKeyDictionary[Stream, float] = field(default_factory=WeakKeyDictionary)
    _refused: RecentCounts[str] = field(default_factory=lambda: RecentCounts(WATCH_FOR))  # by model
    _finished: dict[str, int] = field(default_factory=dict)  # by model, while it has such refusals

    def is_suspected(self, stream: Stream) -> bool:
        return stream in self.evidence and self.evidence[stream].is_suspected(len(stream.tokens))

    def _refresh(self, stream: Stream, new_crash: str = "") -> Suspect:
        """Apply what the cluster knows. A stream that is under way has nothing to do with its copies' crashes."""
        suspect = self.evidence.get(stream, UNMARKED)
        if has_just_started(len(stream.tokens)) or self.is_suspected(stream):
            if (record := self.history.find(stream)) is not None:
                is_new_copy = suspect is UNMARKED and record.marks > 0
                suspect = Suspect(record.launches, record.marks, suspect.tokens, record.group, record.rivals)
                if is_new_copy:
                    _log_suspect(stream, suspect)
            elif suspect.marks:  # a copy has finished, the template has changed, or an operator has cleared it
                suspect = replace(suspect, marks=0)
        if suspect is not UNMARKED:
            suspect = self.evidence[stream] = suspect.without(self.history.list_explained_launches(new_crash))
        return suspect

    # crashes
    def on_crash(self, launch: str, group: str, generated: Mapping[Stream, int]) -> list[Stream]:
        """Add a crash to the streams that had `generated` so many tokens there. Return those to `judge`."""
        for stream, count in generated.items():
            before = self._refresh(stream, launch)
            self.evidence[stream] = add_crash(before, launch, group, generated=count, tokens=len(stream.tokens))
            self._waiting_since.pop(stream, None)
            self._starts_at.pop(stream, None)
        marked = [stream for stream in generated if self.evidence[stream].marks]
        refused = [stream for stream in marked if self.evidence[stream].marks >= MARKS_FOR_REFUSAL]
        for stream in refused or marked:
            if refused:
                self._refused.add(stream.job.request.model, self.context.now())
            self.history.remember(stream, self.evidence[stream])
            _log_suspect(stream, self.evidence[stream])
        if refused:
            return refused
        return [stream for stream in generated if self.evidence[stream].marks or self.evidence[stream].has_recurred]

    def on_hang(self, stream: Stream, launch: str) -> None:
        """Mark a stream that fails for a stall, so that sending it again cannot hang one engine after another."""
        self.on_crash(launch, stream.placement.group, {stream: 0})
        self.history.confirm(stream)

    def judge(self, stream: Stream, why: str) -> ev.Condemned | None:
        """Return the error of a likely cause that must not go on. Other gateways' suspects must be stored by now."""
        self.history.store_rivals(stream)
        if self.history.confirm(stream):
            self.context.counters["poison"] += 1
            log.error("stream.poison", stream=stream.id, why=why)
        if (refusal := self.find_refusal(stream)) is not None:
            return ev.Condemned(f"{why}; {refusal.why}", refusal.is_proven)
        has_recurred = self.evidence.get(stream, UNMARKED).has_recurred
        if has_recurred or (self.is_suspected(stream) and not self._may_replay(stream)):
            return ev.Condemned(f"{why}; {NOT_REPLAYED}", is_proven=False)
        return None

    def _may_replay(self, stream: Stream) -> bool:
        """Its client may never send it again, and then a replay is the only cause of a second crash."""
        would_lose_output = not has_just_started(len(stream.tokens))
        return self._has_several_groups(stream) and (would_lose_output or self.evidence[stream].is_one_of_many)

    # routing
    def find_refusal(self, stream: Stream) -> ev.Condemned | None:
        """Call this before each attempt. A copy of a suspect gets its marks here."""
        self._refresh(stream)
        return self.history.find_refusal(stream) if self.is_suspected(stream) else None

    def find_barred_launches(self, stream: Stream) -> Sequence[str]:
        """Keep suspects from the oldest ready launch. All gateways choose the same, so it outlasts any of them."""
        if not (self.is_suspected(stream) and self._has_several_groups(stream)):
            return ()
        endpoints = self._list_endpoints(stream)
        return [min(endpoints, key=self._order_by_age).launch] if endpoints else ()

    def _list_endpoints(self, stream: Stream) -> list[Endpoint]:
        role = self._find_role(stream)
        of_model = (endpoint for endpoint in self.table.endpoints() if endpoint.model == stream.job.request.model)
        return [endpoint for endpoint in of_model if role in ("", endpoint.role)]

    def _order_by_age(self, endpoint: Endpoint) -> tuple[bool, str, str]:
        generation = self.launches.generations.get(endpoint.group)
        return endpoint.state is not EndpointState.READY, generation.at if generation else "", endpoint.launch

    def _find_role(self, stream: Stream) -> str:
        """Return the role of the group that crashed, or "" if that group is gone."""
        group = self.launches.groups.get(self.evidence[stream].group)
        return group.role if group else ""

    def _has_several_groups(self, stream: Stream) -> bool:
        return self.launches.has_several_groups(stream.job.request.model, self._find_role(stream))

    def must_wait(self, stream: Stream) -> bool:
        """Suspects start one after another, so that a second crash does not get innocent ones refused."""
        if not self.is_suspected(stream):
            return False
        now = self.context.now()
        if self._is_early(stream, now):
            return True
        ahead = self._last_sent.get(stream.job.request.model)
        if ahead is None or ahead is stream or not self._is_starting(ahead):
            self._waiting_since.pop(stream, None)
            return False
        return now - self._waiting_since.setdefault(stream, now) < MAX_WAIT_SECONDS

    def _is_early(self, stream: Stream, now: float) -> bool:
        """Other gateways' suspects come at the same moment, so each has a delay, in an order that all share."""
        if self.table.cluster_load.peer_load.gateways <= 1 or self.evidence[stream].is_one_of_many:
            return False
        ready = {endpoint.launch for endpoint in self._list_endpoints(stream) if endpoint.state is EndpointState.READY}
        if ready.issubset(self.find_barred_launches(stream)):
            self._starts_at.pop(stream, None)  # the delay begins when it has a group
            return False
        if stream not in self._starts_at:
            rivals = self.history.list_rivals(stream)
            place = sum(rival.digest < self.history.digest(stream) for rival in rivals)
            self._starts_at[stream] = now + place * min(START_SECONDS, MAX_DELAY_SECONDS / max(1, len(rivals)))
        return now < self._starts_at[stream]

    def _is_starting(self, stream: Stream) -> bool:
        return self.is_suspected(stream) and (stream.attempt is not None or stream.preparation is not None)

    def note_sent(self, stream: Stream) -> None:
        if self.is_suspected(stream):
            self._last_sent[stream.job.request.model] = stream

    def closed(self, stream: Stream) -> None:
        model = stream.job.request.model
        if stream.finish_reason and model in self._finished and not stream.caller.pin:
            self._finished[model] += 1
        if (suspect := self.evidence.pop(stream, None)) is None:
            return
        self._waiting_since.pop(stream, None)
        if self._last_sent.get(model) is stream:
            del self._last_sent[model]
        if stream.finish_reason:
            self.history.clear(stream)
        elif suspect.launches and not suspect.marks and stream.state.owned:  # its client may send it again
            self.history.remember(stream, suspect)

    # reports
    def count_by_model(self) -> dict[str, PoisonCounts]:
        """The controller does not blame a new template for the crashes of a few requests."""
        refused = self._refused.totals(self.context.now())
        self._finished = {model: self._finished.get(model, 0) for model in refused}
        return {model: PoisonCounts(count, self._finished[model]) for model, count in refused.items()}

    def stats(self) -> dict[str, object]:
        starting = [stream.attempt for stream in self._last_sent.values() if self.is_suspected(stream)]
        return {
            "suspects": sum(self.is_suspected(stream) and not stream.ended.is_set() for stream in self.evidence),
            "trials": {attempt.placement.launch: 1 for attempt in starting if attempt is not None},
        }
