"""The drill report document, as it is stored, printed and charted."""

from collections.abc import Sequence
from datetime import UTC, datetime

from infctl.domain.drill.outcome import Outcome
from infctl.domain.drill.verdict import RequestResult
from infctl.view.models.base import View
from infctl.view.models.resources import API_VERSION, ApiVersion, Metadata

MAX_ANSWERS = 400


class DrillCheckView(View, frozen=True, kw_only=True):
    """One check: whether it passed (`holds`), what was observed (`seen`), and examples of failures (`detail`).

    A check that was `skipped` holds, and `seen` is the reason.
    """

    name: str
    holds: bool
    seen: str
    detail: list[str]
    skipped: bool = False


class DrillMarkView(View, frozen=True, kw_only=True):
    """An event on the drill's timeline."""

    at_seconds: float
    what: str


class DrillAnswerView(View, frozen=True, kw_only=True):
    """One request as its client saw it. Times are relative to the start of the drill; `pauses` are [from, to].

    `ended` is done, error, refused, left or cut, and `type` is the error type. `moved`: it migrated to another group.
    `wrong`: tokens were lost, repeated or different from the reference run.
    """

    number: int
    stream: str | None
    at_seconds: float
    first_token_at_seconds: float | None
    end_seconds: float
    ended: str
    type: str | None
    tokens: int
    wrong: bool = False
    moved: bool
    came_back: int
    pauses: list[tuple[float, float]]


class DrillSpecView(View, frozen=True, kw_only=True):
    """The drill that was run. `seed` is set if its faults are random; `where` names the cluster."""

    drill: str
    title: str
    about: str
    seed: int | None
    where: str


class DrillStatusView(View, frozen=True, kw_only=True):
    """`verdict` is passed, failed or stopped; `why` is the reason for a stop.

    `pauseSeconds`: the longest pause within a response. `firstTokenSeconds`: the maximum TTFT. `readySeconds`: the time
    until all groups were ready again. `tokens`: tokens received per interval of `everySeconds`. `answers`: at most 400
    requests, affected ones first.
    """

    verdict: str
    why: str | None
    seconds: float
    requests: int
    moved: int
    pause_seconds: float
    first_token_seconds: float | None
    ready_seconds: float | None
    late_seconds: float
    checks: list[DrillCheckView]
    marks: list[DrillMarkView]
    answers: list[DrillAnswerView]
    tokens: list[int]
    every_seconds: float


class DrillReportView(View, frozen=True, kw_only=True, tag_field="kind", tag="DrillReport"):
    """One run of a drill."""

    api_version: ApiVersion
    metadata: Metadata
    spec: DrillSpecView
    status: DrillStatusView


def report(outcome: Outcome) -> DrillReportView:
    """Build the report. Its name ends in the start time, so the runs of a drill sort chronologically."""
    drill = outcome.drill
    facts = outcome.facts
    began = datetime.fromtimestamp(outcome.began, UTC)
    answers = facts.answers
    return DrillReportView(
        api_version=API_VERSION,
        metadata=Metadata(name=f"{drill.name}-{began:%Y%m%dt%H%M%S}", created_at=f"{began:%Y-%m-%dT%H:%M:%SZ}"),
        spec=DrillSpecView(
            drill=drill.name,
            title=drill.title,
            about=drill.about,
            seed=outcome.seed if drill.draw else None,
            where=outcome.where,
        ),
        status=DrillStatusView(
            verdict=outcome.verdict,
            why=facts.stopped or None,
            seconds=round(outcome.seconds, 1),
            requests=len(answers),
            moved=sum(answer.recomputed > 0 for answer in answers),
            pause_seconds=max((answer.pause for answer in answers), default=0.0),
            first_token_seconds=_longest_wait(answers),
            ready_seconds=None if facts.ready_after is None else round(facts.ready_after, 2),
            late_seconds=facts.late,
            checks=[
                DrillCheckView(
                    name=check.name,
                    holds=check.holds,
                    seen=check.seen,
                    detail=list(check.detail),
                    skipped=check.skipped,
                )
                for check in outcome.checks
            ],
            marks=[DrillMarkView(at_seconds=round(mark.at, 3), what=mark.what) for mark in outcome.marks],
            answers=[_answer_view(answer) for answer in _sample_answers(answers)],
            tokens=list(outcome.rate),
            every_seconds=outcome.every,
        ),
    )


def _sample_answers(answers: Sequence[RequestResult]) -> Sequence[RequestResult]:
    """Keep at most `MAX_ANSWERS` requests, sampling the unaffected ones evenly."""
    if len(answers) <= MAX_ANSWERS:
        return answers
    affected = [answer for answer in answers if _is_affected(answer)][:MAX_ANSWERS]
    unaffected = [answer for answer in answers if not _is_affected(answer)]
    room = min(MAX_ANSWERS - len(affected), len(unaffected))
    return sorted(
        [*affected, *(unaffected[n * len(unaffected) // room] for n in range(room))], key=lambda answer: answer.number
    )


def _is_affected(answer: RequestResult) -> bool:
    return answer.ended != "done" or answer.recomputed > 0 or answer.came_back > 0 or _is_wrong(answer)


def _is_wrong(answer: RequestResult) -> bool:
    return bool(answer.lost or answer.repeated or answer.wrong or answer.differs >= 0)


def _longest_wait(answers: Sequence[RequestResult]) -> float | None:
    waits = [answer.first - answer.at for answer in answers if answer.first is not None]
    return round(max(waits), 3) if waits else None


def _answer_view(answer: RequestResult) -> DrillAnswerView:
    return DrillAnswerView(
        number=answer.number,
        stream=answer.stream or None,
        at_seconds=answer.at,
        first_token_at_seconds=answer.first,
        end_seconds=answer.end,
        ended=answer.ended,
        type=answer.type or None,
        tokens=answer.tokens,
        wrong=_is_wrong(answer),
        moved=answer.recomputed > 0,
        came_back=answer.came_back,
        pauses=[(a, b) for a, b in answer.pauses],
    )
