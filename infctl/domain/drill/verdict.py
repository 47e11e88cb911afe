"""Computes a drill's verdict from its recorded observations.

A check that could not be made fails, and so does a fault without a visible effect. Time limits are extended by the
measured scheduling lag of the recording machine.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from statistics import fmean

from infctl.domain.drill.diagnosis import expect_finding, is_hidden
from infctl.domain.drill.model import Act, Expectations, Part
from infctl.domain.drill.plan import Hit, Undo
from infctl.domain.request.prefill import MIN_PREFILL_SECONDS

MIN_WAITING = 8  # with fewer requests in the queue, their order proves nothing
MIN_OVERTAKEN = 0.2  # of the waiting requests; many others start in the same batch, and some are on the engine already


class Sender(StrEnum):
    """How a request differs from the drill's other ones."""

    USUAL = "usual"
    INTERACTIVE = "interactive"
    OTHER_KEY = "other-key"


@dataclass(frozen=True, slots=True)
class RequestResult:
    """One request as its client saw it; `at` and `end` are seconds into the drill.

    `ended` is `done`, `error` or `refused` (before any token; both with a `type`), `left` (the client disconnected) or
    `cut`. `wrong` lists position and digest mismatches. `differs` is the first token that differs from an uninterrupted
    run (-1: none); `compared`: such a run was available. A step of a conversation has a `turn` from 1 on, and found
    the share `cached` of its prompt.
    """

    number: int
    at: float
    end: float
    ended: str
    type: str = ""
    stream: str = ""
    gateway: str = ""
    tokens: int = 0
    lost: int = 0
    repeated: int = 0
    wrong: tuple[str, ...] = ()
    compared: bool = False
    differs: int = -1
    first: float | None = None
    pause: float = 0.0
    pauses: tuple[tuple[float, float], ...] = ()
    recomputed: int = 0
    came_back: int = 0
    sender: str = Sender.USUAL
    turn: int = 0
    cached: float = 0.0


@dataclass(frozen=True, slots=True)
class Observations:
    """The input of a verdict. `late` is the recorder's worst scheduling lag in seconds.

    `ready_after`: seconds from the end of the last fault until all groups were ready (None: never). `replaced` and
    `surviving_launches` predate the drill. `left`: leftovers of ended launches. `busy`: engine requests after the
    last client (None: unknown). `felt`: each fault's observed effect. `undone`: what could not be reverted.
    `kv_used`: tokens of KV that idle engines hold for requests. `kv_left`: unpublished or corrupt blocks.
    `named`: for each fault, the finding of `doctor` that named it. `findings`: its new ones afterwards (None: unknown).
    """

    answers: Sequence[RequestResult]
    hits: Sequence[Hit]
    tokens: int = 60
    late: float = 0.0
    ready_after: float | None = None
    replaced: frozenset[str] = frozenset()
    surviving_launches: frozenset[str] = frozenset()
    left: tuple[str, ...] = ()
    busy: int | None = None
    felt: tuple[str, ...] = ()
    undone: tuple[str, ...] = ()
    stopped: str = ""
    kv_used: int | None = None
    kv_left: int | None = None
    named: Sequence[str] = ()
    findings: tuple[str, ...] | None = None


@dataclass(frozen=True, slots=True)
class Check:
    """One assertion, its result and the observed value."""

    name: str
    holds: bool
    seen: str
    detail: tuple[str, ...] = ()
    effect: bool = False  # it checks that a fault took effect
    skipped: bool = False


def skipped_check(name: str, reason: str) -> Check:
    """Return a check that does not apply to this cluster, and so does not fail the drill."""
    return Check(name, True, reason, skipped=True)


_MAX_EXAMPLES = 5  # examples for one failed check


def judge(expectations: Expectations, facts: Observations) -> list[Check]:
    """Run all checks, in display order."""
    checks = [Check("the drill ran to completion", not facts.stopped, facts.stopped or "yes")]
    if facts.stopped:  # the other checks would be meaningless
        return [*checks, Check("all faults were reverted", not facts.undone, "; ".join(facts.undone) or "yes")]
    for hit, effect in zip(facts.hits, facts.felt, strict=True):
        checks.append(replace(_check_effect(hit, effect, facts), effect=True))
    checks += [
        *_check_tokens(expectations, facts),
        *_check_endings(expectations, facts),
        *_check_migrations(expectations, facts),
        *_check_cached(expectations, facts),
        *_check_times(expectations, facts),
        *_check_cleanup(expectations, facts),
        *_check_named(facts),
        check_findings(facts.findings),
    ]
    if any((hit.fault.act, hit.fault.part) == (Act.BURST, Part.CLIENTS) for hit in facts.hits):
        checks.append(_check_overtaking("interactive requests overtake the burst", Sender.INTERACTIVE, facts.answers))
        checks.append(_check_overtaking("another key's requests overtake the burst", Sender.OTHER_KEY, facts.answers))
    return checks


def _check_named(facts: Observations) -> Iterator[Check]:
    faults = [hit.fault for hit in facts.hits]
    named = dict(zip(facts.hits, facts.named, strict=False))
    for hit in facts.hits:
        name = f"doctor names the cause: {hit.fault}"
        if finding := named.get(hit):
            yield Check(name, True, finding.partition(" ")[2])
        elif not expect_finding(hit):
            yield skipped_check(name, "it is no fault of the cluster")
        elif is_hidden(hit.fault, faults):
            yield skipped_check(name, "etcd was frozen meanwhile")
        else:
            yield Check(name, False, "no finding named it")


def check_findings(findings: tuple[str, ...] | None) -> Check:
    name = "doctor is clean afterwards"
    if findings is None:
        return Check(name, False, "not known")
    return Check(name, not findings, f"{len(findings)} new findings", findings[:_MAX_EXAMPLES])


def _check_overtaking(name: str, sender: Sender, answers: Sequence[RequestResult]) -> Check:
    """Check that the sender's requests were served, and before others that were already waiting."""
    requests = [answer for answer in answers if answer.sender == sender]
    if not requests:
        return skipped_check(name, "none was sent; restart the dev cluster, or use --fresh")
    if unserved := sum(request.ended != "done" for request in requests):
        return Check(name, False, f"{unserved} of {len(requests)} were not served")
    waiting = 0
    overtaken = 0
    for request in requests:
        for other in answers:
            is_same_queue = other.sender == Sender.USUAL and other.gateway == request.gateway
            if is_same_queue and other.first and request.first and other.at < request.at < other.first:
                waiting += 1
                overtaken += request.first < other.first
    if waiting < MIN_WAITING * len(requests):
        return skipped_check(name, "too few requests were waiting")
    share = overtaken / waiting
    return Check(name, share >= MIN_OVERTAKEN, f"{len(requests)} served, ahead of {share:.0%} of those waiting")


def _check_effect(hit: Hit, effect: str, facts: Observations) -> Check:
    """Check that the fault had an observable effect."""
    name = f"{hit.fault} took effect"
    if hit.launches:
        replaced = [launch for launch in hit.launches if launch in facts.replaced]
        moved = sum(answer.recomputed > 0 for answer in facts.answers)
        may_go_on = hit.undo is Undo.THAW  # a daemon waits for a frozen rank as long as a new start would take
        holds = (len(replaced) == len(hit.launches) or may_go_on) and (moved > 0 or not hit.moves)
        summary = f"{len(replaced)} of {len(hit.launches)} launches replaced, {moved} streams moved"
        if hit.source:  # requests without a token recompute nothing that their clients could see
            return Check(
                name, holds and bool(effect), f"{len(replaced)} launch replaced, {effect or 'but not in a transfer'}"
            )
        if hit.pool:  # a host that comes back relaunches its groups too, but the controller must have done it
            return Check(name, holds and bool(effect), f"{summary}, {effect or 'but not by the controller'}")
        return Check(name, holds, summary)
    if hit.gateways:
        reconnected = sum(answer.came_back > 0 for answer in facts.answers)
        return Check(name, reconnected > 0, f"{reconnected} clients had to reconnect")
    if hit.fault.act is Act.LEAVE:
        disconnected = sum(answer.ended == "left" for answer in facts.answers)
        return Check(name, disconnected >= hit.fault.count, f"{disconnected} clients disconnected mid-stream")
    if hit.fault.act is Act.BURST and hit.fault.part is Part.CLIENTS:
        refused = sum(answer.ended == "refused" for answer in facts.answers)
        return Check(name, refused > 0, f"{refused} of {len(facts.answers)} requests were rejected")
    return Check(name, bool(effect), effect or "no effect was observed")


def _check_tokens(expectations: Expectations, facts: Observations) -> Iterator[Check]:
    lost = sum(answer.lost for answer in facts.answers)
    repeated = sum(answer.repeated for answer in facts.answers)
    wrong = [f"request {a.number}: {text}" for a in facts.answers for text in a.wrong]
    summary = f"{sum(a.tokens for a in facts.answers)} tokens, {lost} lost, {repeated} repeated"
    yield Check("no token is lost or repeated", not (lost or repeated or wrong), summary, tuple(wrong[:_MAX_EXAMPLES]))
    if not expectations.exact:
        return
    compared = [answer for answer in facts.answers if answer.compared]
    differing = [a for a in compared if a.differs >= 0]
    detail = tuple(
        f"request {a.number} ({a.stream}) differs from token {a.differs} onward" for a in differing[:_MAX_EXAMPLES]
    )
    summary = f"{len(compared) - len(differing)} of {len(compared)} equal"
    yield Check("output matches an uninterrupted run", bool(compared) and not differing, summary, detail)


def _check_endings(expectations: Expectations, facts: Observations) -> Iterator[Check]:
    counts: dict[str, int] = {}
    for answer in facts.answers:
        ending = f"{answer.ended} {answer.type}".strip()
        counts[ending] = counts.get(ending, 0) + 1
    short = [a for a in facts.answers if a.ended == "done" and a.tokens != facts.tokens]
    bad = [a for a in facts.answers if a.ended == "cut" or (a.type and a.type not in expectations.errors)]
    detail = [f"request {a.number} ended as {a.ended} {a.type} after {a.tokens} tokens" for a in [*bad, *short]]
    summary = ", ".join(f"{count} {ending}" for ending, count in sorted(counts.items())) or "no request"
    allowed = f" or {', '.join(sorted(expectations.errors))}" if expectations.errors else ""
    done = any(answer.ended == "done" for answer in facts.answers)
    yield Check(f"every request completes{allowed}", done and not detail, summary, tuple(detail[:_MAX_EXAMPLES]))


def _check_migrations(expectations: Expectations, facts: Observations) -> Iterator[Check]:
    """Check the limit on migrations: a drained worker should finish its own streams."""
    if expectations.moved is None:
        return
    moved = [answer for answer in facts.answers if answer.recomputed]
    detail = tuple(f"request {a.number} had {a.recomputed} tokens recomputed" for a in moved[:_MAX_EXAMPLES])
    name = "no stream migrates" if not expectations.moved else f"at most {expectations.moved} streams migrate"
    yield Check(name, len(moved) <= expectations.moved, f"{len(moved)} moved", detail)


def _check_cached(expectations: Expectations, facts: Observations) -> Iterator[Check]:
    shares = [answer.cached for answer in facts.answers if answer.turn > 1 and answer.ended == "done"]
    first_steps = (answer.first - answer.at for answer in facts.answers if answer.turn == 1 and answer.first)
    prefill_seconds = min(first_steps, default=math.inf)
    for which, bound, measure in (
        ("every", expectations.cached_each, min),
        ("the mean", expectations.cached_mean, fmean),
    ):
        name = f"{which} step finds {bound:.0%} of its context cached"
        if bound and prefill_seconds < 2 * MIN_PREFILL_SECONDS:  # a TTFT is more than the prefill
            yield skipped_check(name, f"a context takes only {prefill_seconds:.2f} s, so none is moved or held")
        elif bound:
            share = measure(shares) if shares else 0.0
            yield Check(name, share >= bound, f"{share:.0%} over {len(shares)} steps")


def _check_times(expectations: Expectations, facts: Observations) -> Iterator[Check]:
    if not expectations.timed:
        yield from _report_times(facts)
        return
    slack = f" + {facts.late:.1f} s of local scheduling lag" if facts.late >= 0.1 else ""
    pause = max((answer.pause for answer in facts.answers), default=0.0)
    yield Check(
        f"no pause over {expectations.pause:g} s{slack}", pause <= expectations.pause + facts.late, f"{pause:.2f} s"
    )
    waits = [answer.first - answer.at for answer in facts.answers if answer.first is not None]
    worst_ttft = max(waits, default=0.0)
    name = f"TTFT at most {expectations.first_token:g} s{slack}"
    yield Check(name, bool(waits) and worst_ttft <= expectations.first_token + facts.late, f"{worst_ttft:.2f} s")
    ready_after = facts.ready_after
    name = f"every group ready within {expectations.ready:g} s{slack}"
    yield Check(
        name, ready_after is not None and ready_after <= expectations.ready + facts.late, _format_seconds(ready_after)
    )


def _report_times(facts: Observations) -> Iterator[Check]:
    """Report times without enforcing limits; recovery itself is still required."""
    pause = max((answer.pause for answer in facts.answers), default=0.0)
    yield Check("longest pause (not enforced)", True, f"{pause:.2f} s")
    waits = [answer.first - answer.at for answer in facts.answers if answer.first is not None]
    yield Check("every group is ready again", facts.ready_after is not None, _format_seconds(facts.ready_after))
    yield Check("a first token arrived", bool(waits), f"after {max(waits, default=0.0):.2f} s at worst")


def _format_seconds(seconds: float | None) -> str:
    return "never" if seconds is None else f"{seconds:.1f} s"


def _check_cleanup(expectations: Expectations, facts: Observations) -> Iterator[Check]:
    expected = {launch for hit in facts.hits for launch in hit.launches}
    others = sorted(facts.replaced - expected)
    yield Check("nothing else was restarted", not others, f"{len(facts.surviving_launches)} kept", tuple(others))
    if expectations.alone:
        busy = "not known" if facts.busy is None else f"{facts.busy} requests"
        yield Check("no orphaned request on an engine", facts.busy == 0, busy)
        if expectations.kv_released:
            used = "not known" if facts.kv_used is None else f"{facts.kv_used} tokens in use"
            yield Check("KV usage is back at its baseline", facts.kv_used == 0, used)
    if any(hit.fault.part is Part.KV_STORE for hit in facts.hits):
        blocks_left = "not known" if facts.kv_left is None else f"{facts.kv_left} left"
        yield Check("no orphan or corrupt block in the KV store", facts.kv_left == 0, blocks_left)
    name = "ended launches left nothing behind"
    if expectations.alone:
        yield Check(name, not facts.left, f"{len(facts.left)} left", facts.left[:_MAX_EXAMPLES])
    else:
        yield skipped_check(name, "a drill does not see the processes of a live cluster")
    yield Check("all faults were reverted", not facts.undone, "; ".join(facts.undone) or "yes")
