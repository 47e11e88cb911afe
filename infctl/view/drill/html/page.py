"""The HTML report around the charts: scenario, verdict, checks and earlier runs."""

from collections.abc import Iterable, Sequence
from html import escape

from infctl.view.drill.html.chart import chart
from infctl.view.drill.html.style import STYLE
from infctl.view.drill.report import DrillCheckView, DrillReportView

_MAX_BARS = 30
_LEGEND = (
    ("stream", "streaming"),
    ("moved", "migrated"),
    ("pause", "pause"),
    ("wait", "waiting for first token"),
    ("left", "rejected, or client disconnected"),
    ("bad", "wrong, truncated or failed"),
)


def page(reports: Sequence[DrillReportView], history: Iterable[DrillReportView]) -> str:
    """Render the runs, failures first, each with its drill's trend from `history` (oldest first)."""
    runs: dict[str, list[DrillReportView]] = {}
    for report in history:
        runs.setdefault(report.spec.drill, []).append(report)
    ordered = sorted(reports, key=lambda report: report.status.verdict == "passed")
    title = ordered[0].spec.title if len(ordered) == 1 else "Drills"
    body = "".join(_render_run(report, runs.get(report.spec.drill, []), alone=len(ordered) == 1) for report in ordered)
    return (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        f"<title>{escape(title)}</title><style>{STYLE}</style></head><body><main>"
        f"{_render_summary(ordered, runs) if len(ordered) > 1 else ''}{body}</main></body></html>\n"
    )


def _render_summary(reports: Sequence[DrillReportView], runs: dict[str, list[DrillReportView]]) -> str:
    passed = sum(report.status.verdict == "passed" for report in reports)
    rows = "".join(
        f'<tr><td><a href="#{escape(report.metadata.name)}">{escape(report.spec.drill)}</a></td>'
        f'<td>{_render_badge(report)}</td><td class="n">{report.status.pause_seconds:.2f} s</td>'
        f'<td class="n">{_format_seconds(report.status.ready_seconds)}</td>'
        f'<td class="n">{report.status.moved}</td><td>{_draw_trend(runs.get(report.spec.drill, []))}</td></tr>'
        for report in reports
    )
    heads = ("Drill", "Verdict", "Longest pause", "All ready after", "Streams migrated", "Longest pause per run")
    head = "".join(f'<th class="{"n" if 2 <= n <= 4 else ""}">{word}</th>' for n, word in enumerate(heads))
    times = [report.metadata.created_at or "" for report in reports]
    first = min(times)
    since = _format_time(first).removesuffix(" UTC")
    until = _format_time(max(times)).removeprefix(f"{first[:10]} ")  # omit a repeated date
    clusters = ", ".join(sorted({report.spec.where for report in reports}))
    requests = sum(report.status.requests for report in reports)
    return (
        f'<header><h1 class="{"" if passed == len(reports) else "bad"}">{passed} of {len(reports)} drills passed</h1>'
        f'<p class="where">{requests} requests on {escape(clusters)}, {since} to {until}</p></header>'
        f'<div class="scroll"><table class="all"><thead><tr>{head}</tr></thead><tbody>{rows}</tbody></table></div>'
    )


def _render_run(report: DrillReportView, runs: Sequence[DrillReportView], *, alone: bool) -> str:
    spec = report.spec
    status = report.status
    facts = [
        ("Longest pause", f"{status.pause_seconds:.2f} s"),
        ("Maximum TTFT", _format_seconds(status.first_token_seconds)),
        ("All groups ready after", _format_seconds(status.ready_seconds)),
        ("Requests", str(status.requests)),
        ("Streams migrated", str(status.moved)),
    ]
    figures = "".join(f"<div><dt>{name}</dt><dd>{value}</dd></div>" for name, value in facts)
    svg = chart(report)
    legend = "".join(f'<span><i class="{kind}"></i>{text}</span>' for kind, text in _LEGEND if f'"{kind}"' in svg)
    earlier = f'<p class="earlier">Longest pause per run {_draw_trend(runs)}</p>' if len(runs) > 1 else ""
    seed = "" if spec.seed is None else f", seed {spec.seed}"
    stop_reason = f'<p class="why">{escape(status.why)}</p>' if status.why else ""
    return (
        f'<section id="{escape(report.metadata.name)}"><h2>{escape(spec.title)} {_render_badge(report)}</h2>'
        f'<p class="where">{escape(spec.drill)}{seed} on {escape(spec.where)}, '
        f"{_format_time(report.metadata.created_at)}, "
        f'{status.seconds:.0f} s</p><p class="about">{escape(spec.about)}</p>{stop_reason}<dl>{figures}</dl>'
        f'<div class="scroll">{svg}</div><p class="legend">{legend}</p>{_render_checks(status.checks, alone)}{earlier}'
        "</section>"
    )


def _render_checks(checks: Sequence[DrillCheckView], unfolded: bool) -> str:
    """Render the checks. Failures and skips are always visible; passes are collapsed unless `unfolded`."""
    failed_rows = "".join(_render_check(check) for check in checks if check.skipped or not check.holds)
    passed = [check for check in checks if check.holds and not check.skipped]
    rows = "".join(_render_check(check) for check in passed)
    head = f"<summary><b>✓</b>{len(passed)} of {len(checks)} checks passed</summary>"
    opened = ' open=""' if unfolded else ""
    failures = f"<ul>{failed_rows}</ul>" if failed_rows else ""
    return f"{failures}<details{opened}>{head}<ul>{rows}</ul></details>"


def _render_check(check: DrillCheckView) -> str:
    if check.skipped:
        return f"<li><b>{escape(check.name)}</b> <span>skipped: {escape(check.seen)}</span></li>"
    detail = "".join(f"<p>{escape(line)}</p>" for line in check.detail)
    return (
        f'<li class="{"ok" if check.holds else "no"}"><b>{escape(check.name)}</b> '
        f"<span>{escape(check.seen)}</span>{detail}</li>"
    )


def _render_badge(report: DrillReportView) -> str:
    return f'<span class="badge {report.status.verdict}">{report.status.verdict}</span>'


def _format_time(moment: str | None) -> str:
    """Format an RFC 3339 time for display."""
    return escape((moment or "").replace("T", " ").replace("Z", " UTC"))


def _format_seconds(value: float | None) -> str:
    return "–" if value is None else f"{value:.1f} s"


def _draw_trend(runs: Sequence[DrillReportView]) -> str:
    """Draw the longest pause of each recent run as a bar."""
    last = runs[-_MAX_BARS:]
    max_pause = max((run.status.pause_seconds for run in last), default=0.0) or 1.0
    bars = "".join(
        f'<rect class="{"stream" if run.status.verdict == "passed" else "bad"}" x="{n * 6}" width="4" '
        f'y="{20 - (height := max(2.0, run.status.pause_seconds / max_pause * 20)):.1f}" height="{height:.1f}">'
        f"<title>{escape(run.metadata.name)}: {run.status.verdict}, {run.status.pause_seconds:.2f} s</title></rect>"
        for n, run in enumerate(last)
    )
    return f'<svg class="trend" viewBox="0 0 {_MAX_BARS * 6} 20" role="img" aria-label="{len(last)} runs">{bars}</svg>'
