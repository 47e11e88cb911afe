"""A request that crashes every engine is identified after a few crashes, and all other requests complete."""

from __future__ import annotations

from dataclasses import dataclass, field

import hypothesis.strategies as st
from hypothesis import given

from infctl.domain.request.poison import (
    MARKS_FOR_ISOLATION,
    MARKS_FOR_TRIAL,
    UNMARKED,
    Engine,
    Run,
    Suspect,
    blame,
    find_barred,
    is_cleared,
)

ANSWER_TOKENS = 40
RESTART_TURNS = 30


@dataclass
class Worker:
    """`streams`: the tokens that each has generated here; those in `trial` are suspected."""

    name: str
    ready_at: int = 0
    streams: dict[int, int] = field(default_factory=dict)
    trial: set[int] = field(default_factory=set)


@given(st.integers(1, 60), st.integers(1, 4), st.integers(0, 25), st.randoms(use_true_random=False), st.integers(0, 20))
def test_only_poison_is_condemned_and_after_few_crashes(streams, workers, kills_after, random, latecomers):
    """`kills_after`: the tokens that it generates on each engine before the crash."""
    poison = random.randrange(streams)
    suspects = dict.fromkeys(range(streams + latecomers), UNMARKED)
    committed = dict.fromkeys(suspects, 0)
    fleet = [Worker(str(number)) for number in range(workers)]
    waiting = list(range(streams))
    arriving = list(range(streams, streams + latecomers))
    crashes = 0
    condemned = []
    for turn in range(20_000):
        if arriving and turn % 7 == 3:
            waiting.append(arriving.pop())
        ready = [worker for worker in fleet if worker.ready_at <= turn]
        reserved = {suspect.group for suspect in suspects.values() if suspect.marks >= MARKS_FOR_ISOLATION}
        untried = sum(suspect.marks >= MARKS_FOR_TRIAL for suspect in suspects.values())
        for stream in list(waiting):
            engines = [
                Engine(w.name, "", True, not w.streams, w.name in reserved, [suspects[s].marks for s in w.trial])
                for w in ready
            ]
            barred = find_barred(suspects[stream], engines, untried, "", is_coming=ready != fleet)
            if free := [worker for worker in ready if worker.name not in barred]:
                worker = min(free, key=lambda worker: len(worker.streams))
                worker.streams[stream] = 0
                waiting.remove(stream)
                if suspects[stream].marks >= MARKS_FOR_TRIAL:
                    worker.trial.add(stream)
        for worker in ready:
            if worker.streams.get(poison, -1) >= kills_after:
                crashes += 1
                assert crashes <= 2 or workers == 1 or len(ready) > 1, "a suspect has crashed the last ready group"
                for stream, tokens in worker.streams.items():
                    run = Run(suspects[stream], tokens, committed[stream], stream in worker.trial)
                    marks, is_guilty = blame(run, load=len(worker.streams), on_trial=len(worker.trial))
                    suspects[stream] = UNMARKED if is_guilty else Suspect(marks, tokens, worker.name)
                    (condemned if is_guilty else waiting).append(stream)
                worker.streams = {}
                worker.trial = set()
                worker.ready_at = turn + RESTART_TURNS
            for stream in list(worker.streams):
                worker.streams[stream] += 1
                committed[stream] += 1
                if stream in worker.trial and is_cleared(worker.streams[stream], suspects[stream].tokens):
                    worker.trial.discard(stream)
                    suspects[stream] = Suspect(1, suspects[stream].tokens)
                if committed[stream] >= ANSWER_TOKENS and stream != poison:
                    del worker.streams[stream], suspects[stream]
                    worker.trial.discard(stream)
        if condemned and len(suspects) == 1:
            break
    assert condemned == list(suspects) == [poison]
    assert crashes <= (5 if kills_after else 4)
