"""A canary output is confirmed by two groups or by the operator, in any order of votes, and then stays confirmed."""

from __future__ import annotations

import hypothesis.strategies as st
import pytest
from hypothesis import given
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from infctl.domain.group.canary_quorum import MAX_REFUSED_VOTES, VOTES_TO_CONFIRM, Quorum, Vote, VoteEffect, count_vote

X = (1, 1)
Y = (2, 2)
Z = (3, 3)
GROUPS = ("a", "b", "c", "d")


def told(*words: tuple[str, tuple[int, ...]], operator: tuple[int, ...] = ()) -> list[tuple[VoteEffect, bool]]:
    """What came of each word, and whether its group may serve."""
    known = None
    found = []
    for group, ids in words:
        verdict = count_vote(known, Vote(group, ids), operator)
        known = verdict.answers
        found.append((verdict.heard, verdict.right))
    return found


@pytest.mark.parametrize(
    ("words", "outcomes"),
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
def test_what_comes_of_words(words: list[tuple[str, tuple[int, ...]]], outcomes: list[str]) -> None:
    """An outcome with '!' is a refusal."""
    assert [f"{heard}{'' if right else '!'}" for heard, right in told(*words)] == outcomes


def test_the_operators_word_wins_over_everyone() -> None:
    assert told(("a", Y), ("b", Y), ("c", X), ("d", X), operator=X) == [
        (VoteEffect.DIFFERS, False),
        (VoteEffect.DIFFERS, False),
        (VoteEffect.NOTHING, True),
        (VoteEffect.NOTHING, True),
    ]
    confirmed = Quorum(Y, confirmed=True, voices=(Vote("a", Y), Vote("b", Y)))
    verdict = count_vote(confirmed, Vote("a", X), operator=X)
    assert (verdict.heard, verdict.right, verdict.answers.by_operator) == (VoteEffect.RECORDED, True, True)


def test_a_word_that_the_operator_took_back_is_forgotten() -> None:
    given_ = count_vote(None, Vote("a", X), operator=X).answers
    verdict = count_vote(given_, Vote("b", Y))
    assert (verdict.heard, verdict.right, verdict.answers.ids) == (VoteEffect.RECORDED, True, Y)


def test_an_answer_of_an_older_version_is_provisional_and_needs_two_voices() -> None:
    old = Quorum(X)
    assert "no longer known" in old.source
    first = count_vote(old, Vote("a", X))
    assert (first.heard, first.answers.confirmed) == (VoteEffect.NOTHING, False)
    assert count_vote(first.answers, Vote("b", X)).answers.confirmed


class Pool(RuleBasedStateMachine):
    """Groups speak in any order; `last` is the model: each group's last word."""

    def __init__(self) -> None:
        super().__init__()
        self.known: Quorum | None = None
        self.last: dict[str, tuple[int, ...]] = {}

    @rule(group=st.sampled_from(GROUPS), ids=st.sampled_from((X, Y, Z)))
    def speaks(self, group: str, ids: tuple[int, ...]) -> None:
        before = self.known
        verdict = count_vote(before, Vote(group, ids))
        self.last[group] = ids
        self.known = verdict.answers
        assert verdict.right == (verdict.answers.ids == ids)
        assert (verdict.heard is VoteEffect.RECORDED) == (before is None)
        if before is not None and before.confirmed:
            assert (verdict.answers.ids, verdict.answers.confirmed) == (before.ids, True)
            assert verdict.answers.voices == before.voices
        if verdict.heard is VoteEffect.CONFIRMED:
            assert before is not None and not before.confirmed
            # confirmed by the last words of at least two groups, at this moment
            assert sum(word == verdict.answers.ids for word in self.last.values()) >= VOTES_TO_CONFIRM
        again = count_vote(self.known, Vote(group, ids))
        assert (again.answers, again.heard, again.right) == (self.known, VoteEffect.NOTHING, verdict.right)

    @invariant()
    def each_group_has_one_word(self) -> None:
        if self.known is None:
            return
        refused = [v.group for v in self.known.refused]
        assert len(set(refused)) == len(refused) <= MAX_REFUSED_VOTES
        assert all(self.last[v.group] == v.ids != self.known.ids for v in self.known.refused)
        assert all(v.ids == self.known.ids for v in self.known.voices)
        if not self.known.confirmed:
            assert len(self.known.voices) < VOTES_TO_CONFIRM
            assert not {v.group for v in self.known.voices} & set(refused)


TestPool = Pool.TestCase


@given(st.lists(st.tuples(st.integers(0, 40), st.integers(0, 30)), max_size=60))
def test_what_is_kept_is_bounded(words: list[tuple[int, int]]) -> None:
    known = None
    for group, word in words:
        known = count_vote(known, Vote(f"g{group}", (word,))).answers
        assert len(known.refused) <= MAX_REFUSED_VOTES
