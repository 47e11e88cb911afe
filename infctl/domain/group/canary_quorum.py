"""Establishes a pool's expected canary answer by a vote of its groups.

Invariants: an answer is confirmed only by two groups or by the operator, and votes never replace a confirmed one; only
a group's latest vote counts; a group that disagrees is refused. The first vote is provisional: its group may serve, but
two other groups that agree overrule it.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum

ENOUGH = 2
MOST_REFUSED = 16


@dataclass(frozen=True, slots=True)
class Vote:
    """A group's latest canary output; `at` is for display only."""

    group: str
    ids: tuple[int, ...]
    at: str = ""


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
        names = " and ".join(f"group/{voice.group}" for voice in self.voices)
        return f"{'agreed by' if self.confirmed else 'given only by'} {names or 'a group that is no longer known'}"


class VoteEffect(StrEnum):
    """What a vote changed."""

    NOTHING = "nothing"
    RECORDED = "recorded"
    CONFIRMED = "confirmed"
    DIFFERS = "differs"


@dataclass(frozen=True, slots=True)
class VoteResult:
    """`answers` is the quorum to store; `right`: the vote matches the expected answer."""

    answers: Quorum
    heard: VoteEffect
    right: bool


def candidate_answers(known: Quorum | None, group: str, operator: tuple[int, ...]) -> list[tuple[int, ...]]:
    """List the answers with which the group would pass, the expected one first."""
    if operator:
        return [operator]
    if known is None or known.by_operator:
        return []
    if known.confirmed:
        return [known.ids]
    return [known.ids, *(vote.ids for vote in known.refused if vote.group != group)]


def count_vote(known: Quorum | None, voice: Vote, operator: tuple[int, ...] = ()) -> VoteResult:
    """Count a vote. `operator` is the answer in the pool spec, which overrides all votes."""
    new = False
    if operator and (known is None or not known.by_operator or known.ids != operator):
        known = Quorum(operator, confirmed=True, by_operator=True)
        new = True
    elif not operator and known is not None and known.by_operator:
        known = None  # the operator removed the answer
    if known is None:
        return VoteResult(Quorum(voice.ids, voices=(voice,)), VoteEffect.RECORDED, True)
    if voice.ids == known.ids:
        verdict = _agrees(known, voice)
        return replace(verdict, heard=VoteEffect.RECORDED) if new else verdict
    return _differs(known, voice)


def _agrees(known: Quorum, voice: Vote) -> VoteResult:
    heard = replace(known, refused=_without(known.refused, voice.group))
    if known.confirmed or any(v.group == voice.group for v in known.voices):
        return VoteResult(heard, VoteEffect.NOTHING, True)
    voices = (*known.voices, voice)
    confirmed = len(voices) >= ENOUGH
    return VoteResult(
        replace(heard, voices=voices, confirmed=confirmed),
        VoteEffect.CONFIRMED if confirmed else VoteEffect.NOTHING,
        True,
    )


def _differs(known: Quorum, voice: Vote) -> VoteResult:
    if any(v.group == voice.group and v.ids == voice.ids for v in known.refused):
        refused, heard = known.refused, VoteEffect.NOTHING  # a repeated vote
    else:
        refused = (*_without(known.refused, voice.group), voice)[-MOST_REFUSED:]
        heard = VoteEffect.DIFFERS
    if known.confirmed:
        return VoteResult(replace(known, refused=refused), heard, False)
    same = tuple(v for v in refused if v.ids == voice.ids)
    left = _without(known.voices, voice.group)
    if len(same) >= ENOUGH:
        others = (*(v for v in refused if v.ids != voice.ids), *left)[-MOST_REFUSED:]
        return VoteResult(Quorum(voice.ids, confirmed=True, voices=same, refused=others), VoteEffect.CONFIRMED, True)
    return VoteResult(replace(known, voices=left, refused=refused), heard, False)


def _without(voices: tuple[Vote, ...], group: str) -> tuple[Vote, ...]:
    return tuple(v for v in voices if v.group != group)
