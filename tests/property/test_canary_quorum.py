"""A canary output is confirmed by two groups or by the operator, in any order of votes, and then stays confirmed."""

import hypothesis.strategies as st
import pytest
from hypothesis import given
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from infctl.domain.group.canary_quorum import MAX_REFUSED_VOTES, VOTES_TO_CONFIRM, Quorum, Vote, VoteEffect, count_vote

X = (1, 1)
Y = (2, 2)
Z = (3, 3)
GROUPS = ("a", "b", "c", "d")


def cast_votes(*votes: tuple[str, tuple[int, ...]], operator: tuple[int, ...] = ()) -> list[tuple[VoteEffect, bool]]:
    """What came of each word, and whether its group may serve."""
    quorum = None
    outcomes = []
    for group, ids in votes:
        verdict = count_vote(quorum, Vote(group, ids), operator)
        quorum = verdict.quorum
        outcomes.append((verdict.effect, verdict.right))
    return outcomes


@pytest.mark.parametrize(
    ("votes", "outcomes"),
    [
        ([("a", X)], ["recorded"]),
        ([("a", X), ("a", X)], ["recorded", "nothing"]),
        ([("a", X), ("b", X)], ["recorded", "confirmed"]),
        ([("a", X), ("b", X), ("c", X)], ["recorded", "confirmed", "nothing"]),
        ([("a", X), ("b", Y)], ["recorded", "differs!"]),
        # the same word again is no news, and no second voice
        ([("a", X), ("b", Y), ("b", Y)], ["recorded", "differs!", "nothing!"]),
        # a third that agrees with the refused one outvotes the first, whose next check fails
        ([("a", X), ("b", Y), ("c", Y), ("a", X), ("b", Y)],
         ["recorded", "differs!", "confirmed", "nothing!", "nothing"]),
        # a third that agrees with the first confirms it
        ([("a", X), ("b", Y), ("c", X), ("b", Y)], ["recorded", "differs!", "confirmed", "nothing!"]),
        # confirmed is confirmed, however many say otherwise
        ([("a", X), ("b", X), ("c", Y), ("d", Y)], ["recorded", "confirmed", "differs!", "differs!"]),
        # one that changes its mind is refused, and its first word counts no more
        ([("a", X), ("a", Y), ("b", X)], ["recorded", "differs!", "nothing"]),
        ([("a", X), ("a", Y), ("b", Y)], ["recorded", "differs!", "confirmed"]),
        ([("a", X), ("b", Y), ("a", Y)], ["recorded", "differs!", "confirmed"]),
        # three that all differ: nobody is right but the first
        ([("a", X), ("b", Y), ("c", Z), ("a", X)], ["recorded", "differs!", "differs!", "nothing"]),
    ],
)  # fmt: skip
def test_vote_outcomes(votes: list[tuple[str, tuple[int, ...]]], outcomes: list[str]) -> None:
    """An outcome with '!' is a refusal."""
    assert [f"{effect}{'' if right else '!'}" for effect, right in cast_votes(*votes)] == outcomes


def test_operator_answer_overrides_votes() -> None:
    assert cast_votes(("a", Y), ("b", Y), ("c", X), ("d", X), operator=X) == [
        (VoteEffect.DIFFERS, False),
        (VoteEffect.DIFFERS, False),
        (VoteEffect.NOTHING, True),
        (VoteEffect.NOTHING, True),
    ]
    confirmed = Quorum(Y, confirmed=True, voices=(Vote("a", Y), Vote("b", Y)))
    verdict = count_vote(confirmed, Vote("a", X), operator=X)
    assert (verdict.effect, verdict.right, verdict.quorum.by_operator) == (VoteEffect.RECORDED, True, True)


def test_removed_operator_answer_is_forgotten() -> None:
    by_operator = count_vote(None, Vote("a", X), operator=X).quorum
    verdict = count_vote(by_operator, Vote("b", Y))
    assert (verdict.effect, verdict.right, verdict.quorum.ids) == (VoteEffect.RECORDED, True, Y)


def test_legacy_answer_needs_two_votes() -> None:
    old = Quorum(X)
    assert "no longer known" in old.source
    first = count_vote(old, Vote("a", X))
    assert (first.effect, first.quorum.confirmed) == (VoteEffect.NOTHING, False)
    assert count_vote(first.quorum, Vote("b", X)).quorum.confirmed


class Pool(RuleBasedStateMachine):
    """Groups speak in any order; `last` is the model: each group's last word."""

    def __init__(self) -> None:
        super().__init__()
        self.quorum: Quorum | None = None
        self.last: dict[str, tuple[int, ...]] = {}

    @rule(group=st.sampled_from(GROUPS), ids=st.sampled_from((X, Y, Z)))
    def vote(self, group: str, ids: tuple[int, ...]) -> None:
        before = self.quorum
        verdict = count_vote(before, Vote(group, ids))
        self.last[group] = ids
        self.quorum = verdict.quorum
        assert verdict.right == (verdict.quorum.ids == ids)
        assert (verdict.effect is VoteEffect.RECORDED) == (before is None)
        if before is not None and before.confirmed:
            assert (verdict.quorum.ids, verdict.quorum.confirmed) == (before.ids, True)
            assert verdict.quorum.voices == before.voices
        if verdict.effect is VoteEffect.CONFIRMED:
            assert before is not None and not before.confirmed
            # confirmed by the last words of at least two groups, at this moment
            assert sum(answer == verdict.quorum.ids for answer in self.last.values()) >= VOTES_TO_CONFIRM
        again = count_vote(self.quorum, Vote(group, ids))
        assert (again.quorum, again.effect, again.right) == (self.quorum, VoteEffect.NOTHING, verdict.right)

    @invariant()
    def each_group_has_one_vote(self) -> None:
        if self.quorum is None:
            return
        refused = [v.group for v in self.quorum.refused]
        assert len(set(refused)) == len(refused) <= MAX_REFUSED_VOTES
        assert all(self.last[v.group] == v.ids != self.quorum.ids for v in self.quorum.refused)
        assert all(v.ids == self.quorum.ids for v in self.quorum.voices)
        if not self.quorum.confirmed:
            assert len(self.quorum.voices) < VOTES_TO_CONFIRM
            assert not {v.group for v in self.quorum.voices} & set(refused)


TestPool = Pool.TestCase


@given(st.lists(st.tuples(st.integers(0, 40), st.integers(0, 30)), max_size=60))
def test_refused_votes_are_bounded(votes: list[tuple[int, int]]) -> None:
    quorum = None
    for group, answer in votes:
        quorum = count_vote(quorum, Vote(f"g{group}", (answer,))).quorum
        assert len(quorum.refused) <= MAX_REFUSED_VOTES
