"""Decides who may run a tool call, and whose outcome is recorded.

Invariant: a call is granted again only if its tool is idempotent, its executor has a compensation hook, or an operator
has released it. A recorded success or failure is final. A call whose claim etcd may have lost counts as unknown.
"""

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


def grant(execution: Execution | None, claim: Claim, *, leased: bool) -> Execution | Refusal:
    """Return the execution after `claim`, which is granted if the result is `held_by` it."""
    if execution is None:
        return Execution(claim.name, claim.digest, claim.idempotent, State.RUNNING, claim.id, Action.RUN, 1)
    if (execution.name, execution.digest) != (claim.name, claim.digest):
        return Refusal.MISMATCH
    if execution.held_by(claim.id):  # the response to this claim was lost
        return execution
    match execution.current_state(leased=leased):
        case State.RELEASED:
            action = Action.RUN
        case State.UNKNOWN if execution.idempotent and claim.idempotent:
            action = Action.RUN
        case State.UNKNOWN if claim.compensate:
            action = Action.COMPENSATE
        case _:
            return execution
    idempotent = execution.idempotent and claim.idempotent
    return Execution(
        execution.name, execution.digest, idempotent, State.RUNNING, claim.id, action, execution.attempts + 1
    )


def assume_unknown(execution: Execution | None, claim: Claim) -> Execution:
    """Return what to assume of a call that may have been granted since `execution` was written."""
    if execution is None:
        return Execution(claim.name, claim.digest, claim.idempotent, State.UNKNOWN, "", Action.NONE, 0)
    return replace(execution, state=State.UNKNOWN) if execution.state is State.RELEASED else execution


def finish(execution: Execution, claim: str, outcome: State) -> Execution | Refusal:
    """Return the execution with the outcome that its executor reports. Reporting it twice changes nothing."""
    if execution.claim != claim or (execution.state in FINAL and execution.state is not outcome):
        return Refusal.CLAIM_LOST
    return replace(execution, state=outcome)


def resolve(execution: Execution, outcome: State, *, leased: bool) -> Execution | None:
    """Return the execution with an operator's verdict, or None if it is running or has an outcome."""
    if execution.current_state(leased=leased) not in (State.UNKNOWN, State.RELEASED):
        return None
    return replace(execution, state=outcome, claim="")
