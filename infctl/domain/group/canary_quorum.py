"""Establishes a pool's expected canary answer by a vote of its groups.

Invariants: an answer is confirmed only by two groups or by the operator, and votes never replace a confirmed one; only
a group's latest vote counts; a group that disagrees is refused, unless it is tied. The first vote is provisional: its
group may serve, but two other groups that agree overrule it.
"""

from dataclasses import dataclass, replace
from enum import StrEnum

VOTES_TO_CONFIRM = 2
MAX_REFUSED_VOTES = 16


@dataclass(frozen=True, slots=True)
class Vote:
    """A group's latest canary output. It first gave that `at` a time, in a launch that had `started_at` another."""

    group: str
    ids: tuple[int, ...]
    at: str = ""
    started_at: str = ""


@dataclass(frozen=True, slots=True)
class Quorum:
    """`ids` is the expected answer; `voices` voted for it, `refused` did not. Confirmation closes `voices`."""

    ids: tuple[int, ...]
    confirmed: bool = False
    by_operator: bool = False
    voices: tuple[Vote, ...] = ()
    refused: tuple[Vote, ...] = ()

    @property
    def source(self) -> str:
        """Where the answer comes from, for messages."""
        if self.by_operator:
            return "given by the operator"
        names = " and ".join(f"group/{vote.group}" for vote in self.voices)
        return f"{'agreed by' if self.confirmed else 'given only by'} {names or 'a group that is no longer known'}"


class VoteEffect(StrEnum):
    """What a vote changed."""

    NOTHING = "nothing"
    RECORDED = "recorded"
    CONFIRMED = "confirmed"
    DIFFERS = "differs"


@dataclass(frozen=True, slots=True)
class VoteResult:
    """`quorum` is the quorum to store; `right`: the vote matches the expected answer."""

    quorum: Quorum
    effect: VoteEffect
    right: bool


def candidate_answers(quorum: Quorum | None, group: str, operator: tuple[int, ...]) -> list[tuple[int, ...]]:
    """List the answers with which the group would pass, the expected one first."""
    if operator:
        return [operator]
    if quorum is None or quorum.by_operator:
        return []
    if quorum.confirmed:
        return [quorum.ids]
    return [quorum.ids, *(vote.ids for vote in quorum.refused if vote.group != group)]


def is_tied(quorum: Quorum, group: str) -> bool:
    """Check whether the group disagrees only with one that loaded beside it. Neither is likelier to be right."""
    starts = [vote.started_at for vote in quorum.refused if vote.group == group and vote.started_at]
    return not quorum.confirmed and any(start < first.at for start in starts for first in quorum.voices)


def count_vote(quorum: Quorum | None, vote: Vote, operator: tuple[int, ...] = ()) -> VoteResult:
    """Count a vote. `operator` is the answer in the pool spec, which overrides all votes."""
    is_new_answer = False
    if operator and (quorum is None or not quorum.by_operator or quorum.ids != operator):
        quorum = Quorum(operator, confirmed=True, by_operator=True)
        is_new_answer = True
    elif not operator and quorum is not None and quorum.by_operator:
        quorum = None  # the operator removed the answer
    if quorum is None:
        return VoteResult(Quorum(vote.ids, voices=(vote,)), VoteEffect.RECORDED, True)
    if vote.ids == quorum.ids:
        verdict = _count_agreeing(quorum, vote)
        return replace(verdict, effect=VoteEffect.RECORDED) if is_new_answer else verdict
    return _count_differing(quorum, vote)


def _count_agreeing(quorum: Quorum, vote: Vote) -> VoteResult:
    updated = replace(quorum, refused=_without_group(quorum.refused, vote.group))
    if quorum.confirmed or any(v.group == vote.group for v in quorum.voices):
        return VoteResult(updated, VoteEffect.NOTHING, True)
    votes = (*quorum.voices, vote)
    confirmed = len(votes) >= VOTES_TO_CONFIRM
    return VoteResult(
        replace(updated, voices=votes, confirmed=confirmed),
        VoteEffect.CONFIRMED if confirmed else VoteEffect.NOTHING,
        True,
    )


def _count_differing(quorum: Quorum, vote: Vote) -> VoteResult:
    if any(v.group == vote.group and v.ids == vote.ids for v in quorum.refused):
        refused = quorum.refused
        effect = VoteEffect.NOTHING  # a repeated vote
    else:
        refused = (*_without_group(quorum.refused, vote.group), vote)[-MAX_REFUSED_VOTES:]
        effect = VoteEffect.DIFFERS
    if quorum.confirmed:
        return VoteResult(replace(quorum, refused=refused), effect, False)
    agreeing = tuple(v for v in refused if v.ids == vote.ids)
    supporters = _without_group(quorum.voices, vote.group)
    if len(agreeing) >= VOTES_TO_CONFIRM:
        overruled = (*(v for v in refused if v.ids != vote.ids), *supporters)[-MAX_REFUSED_VOTES:]
        return VoteResult(
            Quorum(vote.ids, confirmed=True, voices=agreeing, refused=overruled), VoteEffect.CONFIRMED, True
        )
    return VoteResult(replace(quorum, voices=supporters, refused=refused), effect, False)


def _without_group(votes: tuple[Vote, ...], group: str) -> tuple[Vote, ...]:
    return tuple(v for v in votes if v.group != group)
