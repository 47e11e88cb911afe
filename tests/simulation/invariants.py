"""Checks the invariants of `PrefillQueue` after each of its steps. Clients may never notice a leaked slot."""

import functools
from collections import Counter
from collections.abc import Callable, Iterator

from infctl.domain.request.phases import TERMINAL
from infctl_daemon.gateway.scheduler.moves.prefill_queue import PrefillQueue, _Target


def _find_violations(queue: PrefillQueue) -> Iterator[str]:
    targets = queue._targets.values()
    waiting = [preparation for target in targets for preparation in target.waiting]
    of_streams = [preparation for preparation in waiting if not preparation.is_copy]
    if Counter(of_streams) != Counter(queue.preparations.values()):
        yield "a stream has two preparations, or one that no target knows"
    if any(preparation.stream.state.phase in TERMINAL for preparation in of_streams):
        yield "a preparation has outlasted its stream"
    if any(target.round.slices.keys() - target.waiting.keys() for target in targets):
        yield "a slice has outlasted its preparation"
    if Counter(launch for preparation in waiting for launch in preparation.launches) != queue.registry.reserved:
        yield "the reserved slots are not those of the preparations"
    if sum(target.round.tokens for target in targets) != queue._tokens_in_flight.total():
        yield "the tokens in flight are not those of the rounds"


def install(add_problem: Callable[[str], None]) -> None:
    """Call it inside a simulation, since nothing is put back."""
    advance = PrefillQueue._advance

    @functools.cache
    def report_once(violation: str) -> None:
        add_problem(f"an invariant is broken: {violation}")

    def advance_and_check(queue: PrefillQueue, target: _Target) -> None:
        advance(queue, target)
        for violation in _find_violations(queue):
            report_once(violation)

    PrefillQueue._advance = advance_and_check
