"""Drill reports as JUnit XML for CI systems, one test case per drill and one per skipped check."""

from collections.abc import Sequence
from xml.sax.saxutils import escape, quoteattr

from infctl.view.drill.report import DrillCheckView, DrillReportView
from infctl.view.printable import flat


def junit(reports: Sequence[DrillReportView]) -> str:
    """Render the reports. A failed drill is a failure; a stopped one is an error."""
    verdicts = [report.status.verdict for report in reports]
    seconds = sum(report.status.seconds for report in reports)
    skips = [_render_skip(report, check) for report in reports for check in report.status.checks if check.skipped]
    tests = len(reports) + len(skips)
    head = f'tests="{tests}" failures="{verdicts.count("failed")}" errors="{verdicts.count("stopped")}"'
    cases = "".join(_render_case(report) for report in reports) + "".join(skips)
    return (
        '<?xml version="1.0" encoding="UTF-8"?>\n'
        f'<testsuites {head} time="{seconds:.1f}">\n'
        f'<testsuite name="infctl drill" {head} time="{seconds:.1f}">\n{cases}</testsuite>\n</testsuites>\n'
    )


def _render_skip(report: DrillReportView, check: DrillCheckView) -> str:
    name = quoteattr(f"{report.spec.drill}: {check.name}")
    return f'<testcase classname="drill" name={name}><skipped message={quoteattr(flat(check.seen))}/></testcase>\n'


def _render_case(report: DrillReportView) -> str:
    status = report.status
    case = f'<testcase classname="drill" name={quoteattr(report.spec.drill)} time="{status.seconds:.1f}"'
    if status.verdict == "passed":
        return f"{case}/>\n"
    failed = [check for check in status.checks if not check.holds]
    lines = [f"{check.name}: {check.seen}" for check in failed] + [line for c in failed for line in c.detail]
    tag = "failure" if status.verdict == "failed" else "error"
    text = escape("\n".join(flat(line) for line in lines))
    message = quoteattr(flat(lines[0]) if lines else status.verdict)
    return f"{case}>\n<{tag} message={message}>{text}</{tag}>\n</testcase>\n"
