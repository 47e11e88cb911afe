"""Pure functions that render the header, tabs, stale-data banner and key hints."""

from collections.abc import Iterable, Sequence

from infctl.tui.actions import ACTIONS
from infctl.tui.feed import FeedUpdate
from infctl.tui.jobs import Job
from infctl.tui.views import VIEWS, View
from infctl.view.describe.render import Line, Span
from infctl.view.humanize import duration
from infctl.view.kinds import Kind
from infctl.view.printable import flat

DETAIL_HINTS = ("esc back", "? help", "x explain", "y yaml", "e events")
STALE_SECONDS = 5.0  # seconds; a healthy etcd member responds every 1.5 s


def is_old(update: FeedUpdate | None) -> bool:
    return update is not None and (bool(update.away) or (update.age is not None and update.age > STALE_SECONDS))


def header(title: str, update: FeedUpdate | None, width: int, marks: str) -> Line:
    """Render the context, etcd latency, data age and `marks`. The title is truncated first."""
    if update is None:
        parts = ["connecting to etcd"]
    else:
        parts = []
        if etcd := update.etcd:
            leader = f", leader {etcd.leader}" if etcd.leader else ""
            parts.append(f"etcd {etcd.seconds * 1000.0:.0f} ms{leader}")
        parts.append(f"loading {', '.join(sorted(update.missing))}" if update.missing else _format_age(update))
    parts += [marks] if marks else []
    status = "  ".join(parts)
    title_width = max(8, width - len(status) - 10)
    title = title if len(title) <= title_width else f"{title[: title_width - 1]}…"
    return ("infctl  ", "cyan"), (title, "bold"), (" " * max(2, width - 8 - len(title) - len(status)), ""), (status, "")


def _format_age(update: FeedUpdate) -> str:
    if update.recorded:
        return f"as of {update.now:%Y-%m-%d %H:%M:%S}{' (end)' if update.over else ''}"
    if update.age is None:
        return "data age unknown"
    return f"data {update.age:.1f}s old" if update.age < 10.0 else f"data {duration(update.age)} old"


def banner(update: FeedUpdate | None) -> list[Line]:
    """Render the warning shown while a store is unreachable."""
    if update is not None and update.request_store_away and not is_old(update):
        return [((f" streams are not current: {flat(update.request_store_away)} ", "red"),)]
    if update is None or not is_old(update):
        return []
    if update.recorded:
        return [((f" etcd was unreachable at this point: {flat(update.away)} ", "red"),)]
    since = f", data is {duration(update.age)} old" if update.age is not None else ""
    return [
        ((f" etcd is unreachable{since}: actions are disabled ", "red"),),
        *([((f" {flat(update.away)} ", "red"),)] if update.away else []),
    ]


def tab_line(current_key: str, width: int) -> Line:
    """Render the tabs. Where space is short, a name follows its key directly, or is left out."""
    tight_width = sum(len(view.name) + 2 for view in VIEWS) + 2
    space = " " if tight_width + 2 * len(VIEWS) <= width else ""
    spans: list[Span] = []
    for view in VIEWS:
        if view.key == current_key:
            spans.append((f"[{view.key} {view.name}]", "bold"))
        else:
            spans += [(f"{space}{view.key}", "cyan"), (f"{space}{view.name}" if tight_width <= width else "", "dim")]
        spans.append((" ", ""))
    return tuple(spans[:-1])


def job_lines(jobs: Iterable[Job], intents: Sequence[str]) -> list[Line]:
    """Render the last output line of each command started here, unless an intent already shows its progress."""
    return [
        ((f"  {job.arguments[0]}: {flat(job.lines[-1]) if job.lines else 'starting'}", "cyan"),)
        for job in jobs
        if not any(" ".join(job.arguments[:2]) in line for line in intents)
    ]


def foot(kind: Kind | None, width: int, filter_text: str, view: View | None) -> list[Line]:
    """Render the key hints and the active filter. Actions have priority when space is short.

    `kind` is None if actions are disabled; `view` is None while the detail view is open.
    """
    action_hints = [f"^{action.key[-1]} {action.label}" for action in ACTIONS if kind in action.kinds]
    hints = ["? help", *view.hints, "q quit"] if view else list(DETAIL_HINTS)
    if action_hints:
        action_hints.insert(0, "|")
    while len("  ".join(hints + action_hints)) > width and len(hints) > 1:
        hints.pop()
    text = "  ".join(hints + action_hints)
    keys: Line = ((text if len(text) <= width else f"{text[: width - 1]}…", "dim"),)
    filter_line: Line = (("  filter: ", "yellow"), (flat(filter_text), "bold"), (" (esc clears)", "yellow"))
    return [filter_line, keys] if filter_text.strip() else [keys]
