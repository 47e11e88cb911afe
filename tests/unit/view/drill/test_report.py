"""Drill reports as HTML, JUnit XML and trends."""

import re
from dataclasses import replace
from itertools import pairwise
from xml.etree import ElementTree

import pytest

from infctl.domain.drill.model import Act, Drill, Fault, Limits, Part
from infctl.domain.drill.outcome import Mark, Outcome
from infctl.domain.drill.verdict import Check, Observations, RequestResult, skipped_check
from infctl.view.drill.html import page
from infctl.view.drill.html.chart import Scale, place_labels
from infctl.view.drill.junit import junit
from infctl.view.drill.report import DrillReportView, report

DRILL = Drill("kill-rank", "A rank <dies>", "About & more", (Fault(Act.KILL, Part.RANK),), limits=Limits())
WHOLE = RequestResult(
    0, 2.0, 8.0, "done", tokens=60, compared=True, first=2.2, pause=0.5, pauses=((4.0, 4.5),), recomputed=30
)
CUT = RequestResult(1, 3.0, 5.0, "cut", tokens=9, first=3.1)
HOLDS = Check("no token is lost", True, "60 tokens")
BROKEN = Check("every request completes", False, "1 cut", ("request 1 <ended> as cut",))


def make_report(
    *checks: Check, stopped: str = "", name: str = "kill-rank", answers: tuple[RequestResult, ...] = (WHOLE, CUT)
) -> DrillReportView:
    outcome = Outcome(
        drill=replace(DRILL, name=name),
        seed=7,
        where="the dev cluster",
        began=1_000_000.0,
        seconds=9.0,
        facts=Observations(answers, (), stopped=stopped),
        checks=checks,
        marks=(Mark(2.5, "traffic flows"), Mark(4.0, "kill: rank <1> of group/a")),
        rate=(0,) * 8 + (4, 8, 12),
    )
    return report(outcome)


def test_page_is_self_contained_and_escaped() -> None:
    text = page([make_report(HOLDS, BROKEN)], [make_report(HOLDS)])
    assert not re.search(r"<script|https?://|url\(|@import|<link", text)
    assert "rank &lt;1&gt; of group/a" in text
    assert "<dies>" not in text
    assert "<ended>" not in text
    tags = re.sub(r"<!doctype html>|<meta[^>]*>|<style>.*?</style>", "", text, flags=re.DOTALL)
    ElementTree.fromstring(tags)  # every tag is closed


def test_failed_checks_come_first() -> None:
    text = page([make_report(HOLDS, name="fine"), make_report(HOLDS, BROKEN, name="broken")], [])
    assert "1 of 2 drills passed" in text
    assert text.index('<section id="broken-') < text.index('<section id="fine-')
    assert text.index("every request completes") < text.index("<details>")


def test_a_legend_explains_what_is_drawn_and_no_more() -> None:
    text = page([make_report(HOLDS)], [])
    assert "migrated</span>" in text
    assert "rejected, or client disconnected</span>" not in text


def test_a_run_without_requests_has_a_page_too() -> None:
    bare = make_report(HOLDS, stopped="stopped by the operator", answers=())
    text = page([bare], [bare])
    assert "stopped by the operator" in text
    assert 'class="rate"' not in text


def test_an_axis_counts_from_the_fault() -> None:
    scale = Scale(2.0, 12.0, 4.5)
    assert scale.steps() == [-2.0, -1.0, 0.0, 1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 7.0]
    assert Scale(0.0, 90.0, 0.0).steps()[:3] == [0.0, 10.0, 20.0]


def test_overlapping_labels_get_own_rows() -> None:
    assert place_labels([(60.0, "traffic flows"), (90.0, "kill"), (400.0, "ready"), (950.0, "over")]) == [
        (0, False),
        (1, False),
        (0, False),
        (0, True),
    ]


@pytest.mark.parametrize(
    ("checks", "stopped", "tag"),
    [((HOLDS,), "", None), ((HOLDS, BROKEN), "", "failure"), ((BROKEN,), "by the operator", "error")],
)
def test_junit_separates_failed_from_stopped(checks: tuple[Check, ...], stopped: str, tag: str | None) -> None:
    suite = ElementTree.fromstring(junit([make_report(*checks, stopped=stopped)]))
    (case,) = suite.iter("testcase")
    assert case.get("name") == "kill-rank"
    assert [child.tag for child in case] == ([tag] if tag else [])
    assert (suite.get("failures"), suite.get("errors")) == (str(int(tag == "failure")), str(int(tag == "error")))
    if tag:
        assert "request 1 <ended> as cut" in (case[0].text or "")


def test_only_a_drill_that_draws_has_a_seed_in_its_report() -> None:
    assert make_report(HOLDS).spec.seed is None


def test_sampling_keeps_affected_requests() -> None:
    plain = replace(WHOLE, recomputed=0)
    many = tuple(replace(CUT if n % 100 == 99 else plain, number=n) for n in range(3000))
    status = make_report(HOLDS, answers=many).status
    assert (status.requests, len(status.answers)) == (3000, 400)
    assert sum(answer.ended == "cut" for answer in status.answers) == 30
    numbers = [answer.number for answer in status.answers]
    assert numbers == sorted(set(numbers))
    assert max(after - before for before, after in pairwise(numbers)) <= 10
    assert "400 of 3000 requests" in page([make_report(HOLDS, answers=many)], [])


def test_a_skipped_check_is_not_shown_as_passed() -> None:
    run = make_report(HOLDS, skipped_check("migration", "one <replica>"))
    text = page([run], [])
    assert "skipped: one &lt;replica&gt;" in text and "1 of 2 checks passed" in text
    assert [skip.get("message") for skip in ElementTree.fromstring(junit([run])).iter("skipped")] == ["one <replica>"]
