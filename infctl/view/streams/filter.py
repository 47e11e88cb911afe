"""Selects streams by name, placement, state and client, for both listing and bulk commands."""

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime

from infctl.domain.errors import UsageError
from infctl.domain.ids import request_of
from infctl.domain.model import Contract
from infctl.domain.request.phases import TERMINAL, Phase
from infctl.store.records.cluster import StreamRecord
from infctl.store.records.history import RUNNING
from infctl.view.documents.build import Doc
from infctl.view.humanize import seconds_since
from infctl.view.kinds import nearest
from infctl.view.state.nodes import groups_on
from infctl.view.state.snapshot import Snapshot

_RUNNING = frozenset(phase.value for phase in Phase if phase not in TERMINAL)
_STATES = {
    "running": _RUNNING,
    "ended": frozenset(phase.value for phase in TERMINAL),
    "all": frozenset(Phase),
    **{phase.value.lower(): frozenset((phase.value,)) for phase in Phase},
}
_ENDED = ("completed", "cancelled", "refused", "failed")
_OUTCOMES = {"ended": _ENDED, "all": (RUNNING, *_ENDED), **{outcome: (outcome,) for outcome in (RUNNING, *_ENDED)}}


@dataclass(frozen=True, slots=True)
class StreamFilter:
    """Empty fields match everything. `names` are stream or request ids; `older` and `younger` are ages in seconds."""

    names: frozenset[str] = frozenset()
    groups: frozenset[str] = frozenset()
    nodes: frozenset[str] = frozenset()
    states: frozenset[str] = _RUNNING
    contracts: frozenset[str] = frozenset()
    clients: frozenset[str] = frozenset()
    older: float = 0.0
    younger: float = 0.0

    @property
    def is_wide(self) -> bool:
        """Whether the filter has no criteria other than the state."""
        return not (self.names or self.groups or self.nodes or self.contracts or self.clients or self.older
                    or self.younger)  # fmt: skip

    def select(self, snapshot: Snapshot, now: datetime) -> list[StreamRecord]:
        """Return the matching streams, oldest first."""
        groups = self.places(snapshot)
        return sorted(
            (stream for stream in snapshot.streams.values() if self._is_match(stream, groups, now)),
            key=lambda stream: stream.stream,
        )

    def places(self, snapshot: Snapshot) -> frozenset[str] | None:
        """Return the selected groups, or None for all."""
        if not (self.groups or self.nodes):
            return None
        return self.groups | {group for node in self.nodes for group in groups_on(snapshot, node)}

    def keeps(self, document: Doc, groups: frozenset[str] | None, now: datetime) -> bool:
        """Return whether a stream's document matches."""
        name = document["metadata"]["name"]
        status = document["status"]
        record = StreamRecord(
            stream=name, parent=request_of(name), owner="", term=0, attempt=0, state=status["phase"],
            group=status["group"] or "", contract=status["contract"] or "", principal=status["client"] or "",
            started_at=document["metadata"]["createdAt"] or "",
        )  # fmt: skip
        return self._is_match(record, groups, now)

    def _is_match(self, stream: StreamRecord, groups: frozenset[str] | None, now: datetime) -> bool:
        if groups is not None and stream.group not in groups:
            return False
        if stream.state not in self.states or (self.names and not self.names & {stream.stream, stream.parent}):
            return False
        if (self.contracts and stream.contract not in self.contracts) or (
            self.clients and stream.principal not in self.clients
        ):
            return False
        if not (self.older or self.younger):
            return True
        age = seconds_since(stream.started_at, now)
        return age is not None and age >= self.older and (not self.younger or age <= self.younger)


def states_of(words: Iterable[str]) -> frozenset[str]:
    """Parse `running`, `ended`, `all` or state names. Raises UsageError."""
    return frozenset().union(*(_STATES[_check_choice(word.lower(), _STATES, "state")] for word in words))


def outcomes_of(words: Iterable[str]) -> frozenset[str]:
    """As `states_of`, for requests in the history. Raises UsageError."""
    return frozenset().union(*(_OUTCOMES[_check_choice(word.lower(), _OUTCOMES, "state")] for word in words))


def contracts_of(words: Iterable[str]) -> frozenset[str]:
    """Raises UsageError."""
    return frozenset(_check_choice(word, tuple(Contract), "contract") for word in words)


def _check_choice(word: str, known: Iterable[str], label: str) -> str:
    choices = [str(choice) for choice in known]
    if word in choices:
        return word
    suggestion = nearest(word, choices)
    raise UsageError(
        f"unknown {label} {word!r}",
        hint=f"did you mean {suggestion}?" if suggestion else f"one of: {', '.join(choices)}",
    )
