"""Keeps the marks of streams that may crash engines, and says where they may run. See `domain.request.poison`."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

import structlog

from infctl.domain.causes import was_killed
from infctl.domain.ids import request_of
from infctl.domain.model import EndpointState
from infctl.domain.request import events as ev
from infctl.domain.request.phases import Phase
from infctl.domain.request.poison import (
    MARKS_FOR_ISOLATION,
    MARKS_FOR_SOLO_TRIAL,
    MARKS_FOR_TRIAL,
    MAX_RUN_TOKENS,
    MAX_WAIT_SECONDS,
    UNMARKED,
    Engine,
    Run,
    Suspect,
    blame,
    find_barred,
    is_cleared,
    trial_delay,
)
from infctl.domain.routing.peer_load import PeerLoad
from infctl.store.records.cluster import FaultNotice
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.routing.watcher import RoutingWatcher
from infctl_daemon.gateway.scheduler.crash_history import CrashHistory
from infctl_daemon.gateway.scheduler.launch_watch import LaunchWatch
from infctl_daemon.gateway.streams.registry import StreamObserver
from infctl_daemon.gateway.streams.stream import Stream

log = structlog.get_logger()
REPORT_SECONDS = 5.0  # for which a crash stays in our record; peers read it within one
IDLE_SECONDS = 3.0  # peers report their load every 2 s, so only then is an engine known to be idle
MAX_REMEMBERED_LAUNCHES = 8  # of a suspect; a search takes five at most


@dataclass(frozen=True, slots=True)
class _Crash:
    at: float
    load: int
    trials: list[int]


@dataclass(eq=False)
class Trials(StreamObserver):
    """`suspects` has the live streams with marks, and `running` those on trial, by launch."""

    context: GatewayContext
    table: RoutingWatcher
    launches: LaunchWatch
    history: CrashHistory
    suspects: dict[Stream, Suspect] = field(default_factory=dict)
    running: dict[str, set[Stream]] = field(default_factory=dict)
    _reserved: dict[Stream, str] = field(default_factory=dict)  # the group whose next launch is kept for a suspect
    _idle_since: dict[Stream, tuple[str, float]] = field(default_factory=dict)  # the launch that it is about to take
    _crashes: dict[str, _Crash] = field(default_factory=dict)  # by launch

    @property
    def _peers(self) -> PeerLoad:
        return self.table.cluster_load.peer_load

    def count_marks(self, stream: Stream) -> int:
        return self.suspects.get(stream, UNMARKED).marks

    def count_untried(self) -> int:
        return sum(suspect.marks >= MARKS_FOR_TRIAL for suspect in self.suspects.values())

    def mark(self, stream: Stream, suspect: Suspect) -> None:
        self.suspects[stream] = suspect
        self._idle_since.pop(stream, None)
        self._reserved.pop(stream, None)
        if suspect.marks >= MARKS_FOR_TRIAL:
            log.info(
                "stream.suspected",
                request_id=request_of(stream.id) or stream.id,
                marks=suspect.marks,
                launches=suspect.launches,
            )
        if suspect.marks >= MARKS_FOR_ISOLATION:
            self._reserved[stream] = suspect.group
            self._publish()

    def check_history(self, stream: Stream) -> ev.Condemned | None:
        """Return the refusal of a known poison request. A copy of a suspect gets its marks."""
        marks = self.count_marks(stream)
        if (stream.tokens and not marks) or (record := self.history.find(stream)) is None:
            return None
        if record.is_refused:
            return ev.Condemned(
                f"the same request has crashed engines, and is refused until {record.expires_at} "
                f"(digest {record.digest})"
            )
        # Kills, a passed trial and other requests' poison speak for it.
        unexplained = set(record.launches) - self.history.list_poisoned_launches()
        stored_marks = record.marks if len(unexplained) >= MARKS_FOR_TRIAL else 1
        if stored_marks > marks and not stream.tokens:
            tokens = min(record.output_tokens, MAX_RUN_TOKENS)
            self.mark(stream, Suspect(stored_marks, tokens, record.group, record.launches))
        return None

    # crashes
    def on_launch_ended(self, notice: FaultNotice, generated: Mapping[Stream, int]) -> dict[Stream, Run]:
        """Report the streams of an ended launch to our peers, and return their runs."""
        launch = notice.launch
        is_kill = was_killed(notice.reason, notice.precedence)
        if generated:
            self._crashes[launch] = _Crash(self.context.now(), len(generated), self._list_marks(launch))
        self._publish()
        on_trial = self.running.pop(launch, ())
        return {
            stream: Run(self.suspects.get(stream, UNMARKED), tokens, len(stream.tokens), stream in on_trial, is_kill)
            for stream, tokens in generated.items()
        }

    def on_hang(self, stream: Stream, launch: str) -> None:
        """Mark a stream that fails for a stall, so that sending it again cannot hang one engine after another."""
        run = Run(self.suspects.get(stream, UNMARKED), 0, len(stream.tokens), stream in self.running.get(launch, ()))
        load = self.table.load.get(launch, 0) + self._peers.load.get(launch, 0)
        on_trial = len(self._list_marks(launch)) + len(self._peers.trials.get(launch, ()))
        self.judge(stream, run, stream.placement.group, launch, load=load, on_trial=on_trial)

    def judge(self, stream: Stream, run: Run, group: str, launch: str, *, load: int, on_trial: int) -> bool:
        """Mark a stream for a crash among `load` streams, so many of them `on_trial`. Return whether it is poison."""
        marks, is_guilty = blame(run, load=load, on_trial=on_trial)
        if marks == run.suspect.marks:
            return False
        launches = run.suspect.launches
        if not run.is_likely_victim:  # or a kill would be held against the request when it is sent again
            launches = (*launches, launch)[-MAX_REMEMBERED_LAUNCHES:]
        suspect = Suspect(marks, run.generated, group, launches)
        self.mark(stream, suspect)
        if marks >= MARKS_FOR_SOLO_TRIAL:  # its client may be sending copies meanwhile
            self.history.remember(stream, suspect, is_refused=is_guilty)
        return is_guilty

    def is_over_budget(self, stream: Stream) -> bool:
        """A search keeps the only replica down for three more starts, so a caller gets one while its verdict lasts."""
        return self.history.has_sent_poison(stream) and self.launches.has_single_replica(stream.job.request.model)

    # routing
    def find_barred_launches(self, stream: Stream) -> Sequence[str]:
        """Return the launches where it would spoil a trial, or put too much at risk."""
        suspect = self.suspects.get(stream, UNMARKED)
        peers = self._peers
        if suspect.marks < MARKS_FOR_TRIAL and not (self._reserved or peers.reserved_groups):
            return ()
        if self._awaits_etcd(stream):
            return [endpoint.launch for endpoint in self.table.endpoints()]
        model = stream.job.request.model
        reserved = peers.reserved_groups.union(self._reserved.values())
        engines = [
            Engine(
                launch=endpoint.launch,
                role=endpoint.role,
                is_ready=endpoint.state is EndpointState.READY,
                is_idle=not (self.table.load.get(endpoint.launch) or peers.load.get(endpoint.launch)),
                is_reserved=endpoint.group in reserved,
                trials=[*self._list_marks(endpoint.launch), *peers.trials.get(endpoint.launch, ())],
            )
            for endpoint in self.table.endpoints()
            if endpoint.model == model
        ]
        group = self.launches.groups.get(suspect.group)
        is_coming = self._may_wait(stream) and self._is_group_coming(stream)
        roles = {group.role} if group else {engine.role for engine in engines}  # a drain may have replaced the group
        role = roles.pop() if len(roles) == 1 else ""
        barred = find_barred(suspect, engines, self.count_untried(), role, is_coming=is_coming)
        if stream in self._reserved and peers.gateways > 1:
            of_role = [engine for engine in engines if engine.role == role]
            allowed = [engine for engine in of_role if engine.is_ready and engine.launch not in barred]
            chosen = self._reserve_idle(stream, allowed)
            barred += [engine.launch for engine in of_role if engine.launch not in (chosen, *barred)]
        return barred

    def _reserve_idle(self, stream: Stream, allowed: Sequence[Engine]) -> str:
        """Reserve one of these idle engines, and return its launch once it has stayed idle for long enough, or "".

        Otherwise another gateway's request may be there unreported, or arrive with the suspect, and the crash would
        prove nothing.
        """
        launch, since = self._idle_since.pop(stream, ("", 0.0))
        engine = max(allowed, key=lambda engine: (engine.launch == launch, engine.is_reserved), default=None)
        if engine is None or (record := self.table.record(engine.launch)) is None:
            return ""
        if engine.launch != launch:
            since = self.context.now()
            self._reserved[stream] = record.group
            self._publish()
        self._idle_since[stream] = engine.launch, since
        return engine.launch if self.context.now() - since >= IDLE_SECONDS else ""

    def _is_group_coming(self, stream: Stream) -> bool:
        """A suspect's own crashes may have failed the group that is reserved for it, which is then tried again."""
        status = self.launches.group_status.get(self._reserved.get(stream, ""))
        return bool(status and status.retry_at) or self.launches.is_coming(stream.job.request.model)

    def _awaits_etcd(self, stream: Stream) -> bool:
        """Without etcd a crash has no notice, so it proves nothing, and the engine is not restarted."""
        return self.table.is_interrupted and self.count_marks(stream) >= MARKS_FOR_SOLO_TRIAL

    def find_delay(self, stream: Stream) -> float:
        """Return the seconds until it is this gateway's turn to try the stream."""
        if self.count_marks(stream) < MARKS_FOR_TRIAL:
            return 0.0
        return trial_delay(time.time(), self._peers.number, self._peers.gateways)

    def must_wait(self, stream: Stream) -> bool:
        """Return whether a stream that found no worker lacks one only because of trials, which will end."""
        marks = self.count_marks(stream)
        model = stream.job.request.model
        if not self._may_wait(stream):
            return False
        if stream in self._idle_since or self._awaits_etcd(stream):
            return True
        if marks >= MARKS_FOR_ISOLATION and self._is_group_coming(stream):
            return True
        if not self.launches.has_worker(model):
            return False
        if marks >= MARKS_FOR_TRIAL and stream.state.phase is Phase.ADMITTED:
            return True  # a new stream would fail without looking again
        return marks < MARKS_FOR_ISOLATION and any(self.find_barred_launches(stream))

    def _may_wait(self, stream: Stream) -> bool:
        since = stream.state.awaiting_since
        return not since or self.context.now() - since < MAX_WAIT_SECONDS

    def _list_marks(self, launch: str) -> list[int]:
        return [self.count_marks(stream) for stream in self.running.get(launch, ())]

    # trials
    def start(self, stream: Stream, launches: Iterable[str]) -> None:
        if self.count_marks(stream) >= MARKS_FOR_TRIAL:
            for launch in launches:
                self.running.setdefault(launch, set()).add(stream)
            self._publish()

    def check(self, launch: str, held: set[Stream]) -> bool:
        """End the trials of streams that have left the launch or passed, unless `held`. Return whether none is left."""
        on_trial = self.running[launch]
        for stream in on_trial - held:
            if stream.preparation and launch in stream.preparation.launches:
                continue
            suspect = self.suspects[stream]
            if stream.attempt is None or launch not in stream.attempt.launches:
                on_trial.discard(stream)
            elif is_cleared(stream.state.committed - stream.attempt.base, suspect.tokens):
                on_trial.discard(stream)
                self.mark(stream, replace(suspect, marks=1, launches=()))
                self.history.clear(stream)
        if not on_trial:
            del self.running[launch]
            self._publish()
        return not on_trial

    def announced(self, stream: Stream, event: ev.Announce) -> None:
        if event.kind == "stream.cancelled":  # its client may try again before it has closed
            self._remember(stream)

    def closed(self, stream: Stream) -> None:
        self._remember(stream)
        self.suspects.pop(stream, None)
        self._idle_since.pop(stream, None)
        if self._reserved.pop(stream, None) is not None:
            self._publish()
        for on_trial in self.running.values():
            on_trial.discard(stream)

    def _remember(self, stream: Stream) -> None:
        if (suspect := self.suspects.get(stream)) is None:
            return
        if stream.finish_reason:
            self.history.clear(stream)
        elif suspect.launches and stream.placement.launch and stream.state.owned:
            self.history.remember(stream, suspect)

    # for other gateways
    def _publish(self) -> None:
        self.table.endpoints_changed.set()

    def report_trials(self) -> dict[str, list[int]]:
        """Return the marks of streams on trial by launch, including launches that have just ended."""
        ended = {launch: crash.trials for launch, crash in self._list_crashes().items() if crash.trials}
        return ended | {launch: self._list_marks(launch) for launch in self.running}

    def report_crash_loads(self) -> dict[str, int]:
        return {launch: crash.load for launch, crash in self._list_crashes().items()}

    def report_reserved_groups(self) -> list[str]:
        return sorted(set(self._reserved.values()))

    def _list_crashes(self) -> dict[str, _Crash]:
        now = self.context.now()
        self._crashes = {launch: crash for launch, crash in self._crashes.items() if now - crash.at < REPORT_SECONDS}
        return self._crashes
