"""The report of `infctl doctor`, and the order in which its checks are printed."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from infctl.view.models.base import View, as_document

# duplicated from view.models.resources, which is slow to import
type ApiVersion = Literal["infctl/v1"]
type AnswerWord = Literal["ok", "warn", "bad"]

ORDER: tuple[AnswerWord, ...] = ("bad", "warn", "ok")
HEADS = ("RESULT", "CHECK", "MESSAGE")


@dataclass(frozen=True, slots=True)
class Check:
    """The result of one check; `hint` suggests a fix, or is empty."""

    check: str
    answer: AnswerWord
    message: str
    hint: str = ""


class ClusterCheckView(View, frozen=True, kw_only=True):
    """The result of one check; `hint` suggests a fix."""

    check: str
    answer: AnswerWord
    message: str
    hint: str | None


class ClusterReportView(View, frozen=True, kw_only=True, tag_field="kind", tag="ClusterReport"):
    """`infctl doctor -o json`. `answer` is the worst result of all checks."""

    api_version: ApiVersion
    cluster: str
    answer: AnswerWord
    checks: list[ClusterCheckView]


def worst(checks: Iterable[Check]) -> AnswerWord:
    answers = {check.answer for check in checks}
    return next((answer for answer in ORDER if answer in answers), "ok")


def document(cluster: str, checks: Sequence[Check]) -> dict[str, Any]:
    view = ClusterReportView(
        api_version="infctl/v1",
        cluster=cluster,
        answer=worst(checks),
        checks=[
            ClusterCheckView(check=c.check, answer=c.answer, message=c.message, hint=c.hint or None) for c in checks
        ],
    )
    return as_document(view)


def ordered(checks: Iterable[Check]) -> list[Check]:
    """Put failures first, and otherwise keep the order."""
    return sorted(checks, key=lambda check: ORDER.index(check.answer))


def summary(cluster: str, checks: Iterable[Check]) -> str:
    answers = [check.answer for check in checks]
    return f"cluster {cluster}: {', '.join(f'{answers.count(answer)} {answer}' for answer in ORDER)}"
