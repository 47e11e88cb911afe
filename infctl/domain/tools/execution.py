"""Decides who may run a tool call, and whose outcome is recorded.

Invariant: a call is granted again only if its tool is idempotent, its executor has a compensation hook, or an operator
has released it. A recorded success or failure is final.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum


class State(StrEnum):
    RUNNING = "running"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    UNKNOWN = "unknown"  # it may or may not have taken effect
    RELEASED = "released"  # an operator found that it had no effect


FINAL = frozenset({State.SUCCEEDED, State.FAILED})


class Action(StrEnum):
    """What a claimant must do."""

    RUN = "run"
    COMPENSATE = "compensate"
    NONE = "none"


class Refusal(StrEnum):
    MISMATCH = "mismatch"  # the key was claimed for another tool or other arguments
    CLAIM_LOST = "claim-lost"


@dataclass(frozen=True, slots=True)
class Claim:
    """`id` is unique to one attempt of one executor. `digest` identifies the arguments."""

    id: str
    name: str
    digest: str
    idempotent: bool = False
    compensate: bool = False


@dataclass(frozen=True, slots=True)
class Execution:
    """`state` is as last written: it stays `running` when the lease expires. `claim` is the latest granted one's id."""

    name: str
    digest: str
    idempotent: bool
    state: State
    claim: str
    action: Action
    attempts: int

    def current_state(self, *, leased: bool) -> State:
        return State.UNKNOWN if self.state is State.RUNNING and not leased else self.state

    def held_by(self, claim: str) -> bool:
        """Return whether this claim is still open. It stays so after its lease, until another one is granted."""
        return self.state is State.RUNNING and self.claim == claim


def grant(known: Execution | None, claim: Claim, *, leased: bool) -> Execution | Refusal:
    """Return the execution after `claim`, which is granted if the result is `held_by` it."""
    if known is None:
        return Execution(claim.name, claim.digest, claim.idempotent, State.RUNNING, claim.id, Action.RUN, 1)
    if (known.name, known.digest) != (claim.name, claim.digest):
        return Refusal.MISMATCH
    if known.held_by(claim.id):  # the response to this claim was lost
        return known
    match known.current_state(leased=leased):
        case State.RELEASED:
            action = Action.RUN
        case State.UNKNOWN if known.idempotent and claim.idempotent:
            action = Action.RUN
        case State.UNKNOWN if claim.compensate:
            action = Action.COMPENSATE
        case _:
            return known
    idempotent = known.idempotent and claim.idempotent
    return Execution(known.name, known.digest, idempotent, State.RUNNING, claim.id, action, known.attempts + 1)


def finish(known: Execution, claim: str, outcome: State) -> Execution | Refusal:
    """Return the execution with the outcome that its executor reports. Reporting it twice changes nothing."""
    if known.claim != claim or (known.state in FINAL and known.state is not outcome):
        return Refusal.CLAIM_LOST
    return replace(known, state=outcome)


def resolve(known: Execution, outcome: State, *, leased: bool) -> Execution | None:
    """Return the execution with an operator's verdict, or None if it is running or has an outcome."""
    if known.current_state(leased=leased) not in (State.UNKNOWN, State.RELEASED):
        return None
    return replace(known, state=outcome, claim="")
