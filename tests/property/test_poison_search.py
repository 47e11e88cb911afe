"""A request that crashes every engine is identified after a few crashes, and all other requests complete."""

from __future__ import annotations

from dataclasses import dataclass, field

import hypothesis.strategies as st
from hypothesis import given

from infctl.domain.request.poison import (
    MARKS_FOR_SOLO_TRIAL,
    MARKS_FOR_TRIAL,
    MIN_COHORT_SIZE,
    blame,
    is_cleared,
    may_join,
)

ANSWER_TOKENS = 40


@dataclass
class Worker:
    """`streams`: the tokens that each has generated here; those in `trial` are suspected."""

    streams: dict[int, int] = field(default_factory=dict)
    trial: set[int] = field(default_factory=set)


@given(
    st.integers(1, 60),
    st.integers(1, 4),
    st.integers(0, 25),
    st.randoms(use_true_random=False),
    st.lists(st.integers(0, 3), max_size=20),
)
def test_poison_is_found_within_four_crashes(
    streams: int, workers: int, kills_after: int, random: object, late: list[int]
) -> None:
    """`kills_after`: tokens that it says on each engine before it ends it. Others come while all that happens."""
    names = {n: str(n) for n in range(streams + len(late))}
    guilty = random.randrange(streams)  # type: ignore[attr-defined]
    marks: dict[str, int] = {}
    generated = dict.fromkeys(range(streams), 0)
    before: dict[int, int] = {}
    moves = dict.fromkeys(names, 0)
    fleet = [Worker() for _ in range(workers)]
    waiting = list(range(streams))
    crashes = 0
    done = set[int]()
    convicted = None
    for turn in range(20_000):
        if late and turn % 7 == 3:
            late.pop()
            generated[len(generated)] = 0
            waiting.append(len(generated) - 1)
        for stream in list(waiting):
            count = marks.get(names[stream], 0)
            suspects = sum(count >= MARKS_FOR_TRIAL for count in marks.values())
            free = [w for w in fleet if may_join(count, [marks[names[s]] for s in w.trial], suspects)]
            if not free:
                continue
            worker = min(free, key=lambda w: len(w.streams))
            worker.streams[stream] = 0
            if count >= MARKS_FOR_TRIAL:
                worker.trial.add(stream)
                alone = [s for s in worker.trial if marks[names[s]] >= MARKS_FOR_SOLO_TRIAL]
                assert len(worker.trial) <= MIN_COHORT_SIZE and (not alone or len(worker.trial) == 1)
            waiting.remove(stream)
        for worker in fleet:
            if worker.streams.get(guilty, -1) >= kills_after:
                crashes += 1
                verdict = blame(marks, [names[s] for s in worker.streams], [names[s] for s in worker.trial])
                for stream, tokens in worker.streams.items():
                    blamed = verdict.marks.get(names[stream], 0) > marks.get(names[stream], 0)
                    moves[stream] += blamed
                    before[stream] = tokens
                    if names[stream] == verdict.guilty:
                        convicted = stream
                    else:
                        waiting.append(stream)
                marks = dict(verdict.marks)
                worker.streams = {}
                worker.trial = set()
            for stream in list(worker.streams):
                worker.streams[stream] += 1
                generated[stream] += 1
                if stream in worker.trial and is_cleared(worker.streams[stream], before[stream]):
                    worker.trial.discard(stream)
                    marks[names[stream]] = 1
                if generated[stream] >= ANSWER_TOKENS and stream != guilty:
                    done.add(stream)
                    worker.streams.pop(stream)
                    worker.trial.discard(stream)
        if convicted is not None and not waiting and not any(w.streams for w in fleet):
            break
    assert convicted == guilty and crashes <= 4
    assert done == set(generated) - {guilty}
    assert max(count for stream, count in moves.items() if stream != guilty) <= 3 if len(generated) > 1 else True
