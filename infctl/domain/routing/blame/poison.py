"""Decides which requests have caused a crash, and what becomes of them (R8, ADR 37). Pure; times are monotonic seconds.

Invariants:
* A request is refused only after it has been in two crashes. Blamed once, it is a suspect, and blamed twice, refused.
  So one that crashes engines in its prefill is refused after two crashes, and any other after four.
* A stream that is a likely cause of a crash gets no further attempt, unless something else explains that crash.
* A request is proven to be poison only if its last crash has got no other request refused.

Several gateways have streams on one engine, so a crash is decided in steps:
1. `blame` counts it against each stream as soon as it is known. The likely causes then wait.
2. `judge` fails or releases those, once the other gateways have had time to share what they have seen.
3. `admit` decides on a request that its client sends again, and `settle` learns from how that copy ended.
At any time, `clear` takes back the crashes for which another cause has been found.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto

from infctl.domain.backoff import backoff_delay

BLAMES_FOR_REFUSAL = 2  # once can be chance
UNLUCKY_CRASHES = 2  # an innocent request may follow a poison one through so many
MAX_CRASHES = 16  # that are remembered; by then the refusal has reached its longest
MAX_STARTING = 8  # if more were starting in a crash, their number is a likelier cause than one request
UNPROVEN_REFUSAL_SECONDS = 600.0  # one load of a large model; it may hit an innocent request
PROVEN_REFUSAL_SECONDS = 3600.0  # outlasts most clients' retries
MAX_REFUSAL_SECONDS = 86_400.0  # an engine may be repaired without a new template


@dataclass(frozen=True, slots=True)
class History:
    """The crashes of a request, which all its copies on all gateways share. A crash is named by its launch."""

    crashes: tuple[str, ...]
    times_blamed: int = 0
    is_proven: bool = False
    refused_until: float = float("-inf")

    @property
    def last_crash(self) -> str:
        return self.crashes[-1] if self.crashes else ""

    @property
    def previous_crash(self) -> str:
        """Return the crash before the last one, or the only one."""
        return self.crashes[-2] if len(self.crashes) > 1 else self.last_crash

    def is_refused(self, now: float) -> bool:
        return now < self.refused_until


class Status(Enum):
    FREE = auto()  # it may have another attempt
    PENDING = auto()  # it waits until a crash has been judged
    FAILED = auto()  # it gets no further attempt


@dataclass(frozen=True, slots=True)
class StreamBlame:
    """The crashes under one stream or an earlier copy of its request, and what follows from them."""

    crashes: tuple[str, ...] = ()
    status: Status = Status.FREE


@dataclass(frozen=True, slots=True)
class Evidence[Stream]:
    """What a gateway knows. `histories` is by the requests' digests, and `digests` leads from a stream to its own.

    `starting` says how many requests were starting in each crash, as far as that has been judged.
    """

    histories: Mapping[str, History]
    streams: Mapping[Stream, StreamBlame]
    digests: Mapping[Stream, str]
    starting: Mapping[str, int]


@dataclass(frozen=True, slots=True)
class Crash[Stream]:
    launch: str
    likely_causes: Sequence[Stream]


@dataclass(frozen=True, slots=True)
class Verdicts[Stream]:
    """The changes to the evidence. `cleared` histories are deleted, and `proven` ones replaced.

    `starting` is the number of requests that were starting in the crash.
    """

    streams: Mapping[Stream, StreamBlame]
    cleared: Sequence[str]
    proven: Mapping[str, History]
    starting: int = 0


@dataclass(frozen=True, slots=True)
class PoisonCounts:
    """Requests that were lately refused for crashes, and the others that have finished since."""

    suspects: int = 0
    finished: int = 0


def blame(
    stream: StreamBlame, history: History | None, launch: str, now: float, *, is_starting: bool, is_hang: bool = False
) -> tuple[StreamBlame, History | None]:
    """Count a crash against a stream that was in it. Return the stream, and its request's new history if it has one.

    A stream in a hang keeps its status, since its engine may still recover.
    """
    earlier = history.crashes if history and is_starting else stream.crashes
    crashes = tuple(dict.fromkeys((*earlier, launch)))[-MAX_CRASHES:]
    is_refused = history is not None and history.is_refused(now)
    if not is_starting and len(crashes) == 1 and not is_refused:
        return replace(stream, crashes=crashes), None  # but two are rarely chance, and a replay may cost a third engine
    likely_cause = StreamBlame(crashes, stream.status if is_hang else Status.PENDING)
    if is_refused or (history and launch in history.crashes):  # a copy has been counted
        return likely_cause, None
    times_before = history.times_blamed if history else 0
    times_starting = times_before + 1 if is_starting else 0  # one that has got to decode has passed its prefill
    times_blamed = max(times_starting, len(crashes) - UNLUCKY_CRASHES)
    return likely_cause, _refuse_if_due(History(crashes, times_blamed), now)


def judge[Stream](evidence: Evidence[Stream], crash: Crash[Stream], now: float) -> Verdicts[Stream]:
    """Fail the likely causes of a crash. If it has got a request refused, that explains it, and the others go on."""
    refused = find_refused(evidence.histories, crash.launch)
    explained = {launch for history in refused.values() for launch in history.crashes}
    starting = sum(
        history.times_blamed > 0 and crash.launch in history.crashes for history in evidence.histories.values()
    )
    starting_by_crash = {**evidence.starting, crash.launch: starting}
    previous_crashes = [history.previous_crash for history in refused.values()]
    starting_before = starting_by_crash.get(previous_crashes[0], 0) if refused else 0
    digests_still_blamed = {
        digest
        for digest, history in evidence.histories.items()
        if digest in refused or _may_be_poison_too(history, crash.launch, explained, starting_before)
    }
    verdicts = clear(evidence, explained, digests_still_blamed)
    streams = {**dict.fromkeys(crash.likely_causes, StreamBlame()), **evidence.streams, **verdicts.streams}

    # A stream that has failed already has lost both engines of a pair, and the first crash may have caused the second.
    unjudged = [stream for stream in crash.likely_causes if streams[stream].status is not Status.FAILED]
    is_ours = any(evidence.digests.get(stream) in refused for stream in unjudged)
    proven = {}
    if len(refused) == 1 and is_ours and starting_before <= MAX_STARTING:
        proven = {digest: _refuse_if_due(replace(history, is_proven=True), now) for digest, history in refused.items()}

    histories = {**evidence.histories, **proven}
    for digest in verdicts.cleared:
        del histories[digest]
    for stream in crash.likely_causes:
        history = histories.get(evidence.digests.get(stream, ""))
        must_fail = crash.launch in streams[stream].crashes or (history is not None and history.is_refused(now))
        streams[stream] = replace(streams[stream], status=Status.FAILED if must_fail else Status.FREE)
    return Verdicts(streams, verdicts.cleared, proven, starting)


def clear[Stream](
    evidence: Evidence[Stream], launches: Collection[str], kept: Collection[str] = ()
) -> Verdicts[Stream]:
    """Take back crashes that have another cause, from all requests but those whose digests are `kept`."""
    streams = {}
    for stream, blamed in evidence.streams.items():
        if evidence.digests.get(stream) in kept:
            continue
        crashes = tuple(launch for launch in blamed.crashes if launch not in launches)
        is_last_explained = blamed.crashes and blamed.crashes[-1] in launches
        streams[stream] = StreamBlame(crashes, Status.FREE if is_last_explained else blamed.status)
    histories = evidence.histories.items()
    cleared = [digest for digest, history in histories if history.last_crash in launches and digest not in kept]
    return Verdicts(streams, cleared, proven={})


def admit(history: History, now: float, *, is_any_pending: bool) -> Status:
    """Decide whether a starting copy of a request may run. A crash that `is_any_pending` may clear it, or prove it."""
    if is_any_pending and history.times_blamed:
        return Status.PENDING
    return Status.FAILED if history.is_refused(now) else Status.FREE


def settle(
    stream: StreamBlame, history: History | None, now: float, *, has_finished: bool, is_starting: bool
) -> History | None:
    """Return a request's history, or None if it needs none, after a stream with crashes has ended."""
    if stream.status is not Status.FREE and not has_finished:
        return history
    if history is None:
        return None if has_finished else History(stream.crashes)  # its client may send it again
    if has_finished and not (history.is_proven and history.is_refused(now)):
        return None
    has_only_crashed_starting = history.times_blamed == len(history.crashes)
    if has_only_crashed_starting and not is_starting and not history.is_refused(now):
        return replace(history, times_blamed=0, is_proven=False)
    return history


def find_refused(histories: Mapping[str, History], launch: str) -> dict[str, History]:
    """Return the requests that this crash has got refused."""
    return {
        digest: history
        for digest, history in histories.items()
        if history.times_blamed >= BLAMES_FOR_REFUSAL and history.last_crash == launch
    }


def _refuse_if_due(history: History, now: float) -> History:
    """Begin a refusal if the request has been blamed often enough. Each further blame doubles its length."""
    if history.times_blamed < BLAMES_FOR_REFUSAL:
        return history
    first = PROVEN_REFUSAL_SECONDS if history.is_proven else UNPROVEN_REFUSAL_SECONDS
    seconds = backoff_delay(history.times_blamed - BLAMES_FOR_REFUSAL, first, MAX_REFUSAL_SECONDS)
    return replace(history, refused_until=now + seconds)


def _may_be_poison_too(history: History, launch: str, explained: set[str], starting_before: int) -> bool:
    """Check whether a request still counts after the crash of `launch` has got another one refused."""
    if launch in history.crashes:  # one of several may be starting again by chance, so this one's two crashes stay
        return starting_before > 1 and len(explained.intersection(history.crashes)) > 1
    return history.times_blamed == 1  # it has yet to pass its prefill, and bad requests often come together
