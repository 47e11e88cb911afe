"""Pure functions that render the header, tabs, stale-data banner and key hints."""

from __future__ import annotations

from infctl.tui.actions import ACTIONS
from infctl.tui.feed import FeedUpdate
from infctl.tui.views import VIEWS
from infctl.view.describe.render import Line
from infctl.view.humanize import duration
from infctl.view.kinds import Kind
from infctl.view.printable import flat

LOOKS = ("? help", "/ filter", ": go", "enter open", "s sort", "q quit")
NEAR = ("esc back", "? help", "x explain", "y yaml", "e events")
OLD = 5.0  # seconds; a healthy etcd member responds every 1.5 s


def is_old(beat: FeedUpdate | None) -> bool:
    return beat is not None and (bool(beat.away) or (beat.age is not None and beat.age > OLD))


def header(title: str, beat: FeedUpdate | None, width: int, marks: str) -> Line:
    """Render the context, etcd latency, data age and `marks`. The title is truncated first."""
    if beat is None:
        parts = ["connecting to etcd"]
    else:
        etcd = beat.etcd
        parts = (
            [f"etcd {etcd.seconds * 1000.0:.0f} ms" + (f", leader {etcd.leader}" if etcd.leader else "")]
            if etcd
            else []
        )
        parts.append(f"loading {', '.join(sorted(beat.missing))}" if beat.missing else _age(beat))
    parts += [marks] if marks else []
    rest = "  ".join(parts)
    room = max(8, width - len(rest) - 10)
    title = title if len(title) <= room else f"{title[: room - 1]}…"
    return ("infctl  ", "cyan"), (title, "bold"), (" " * max(2, width - 8 - len(title) - len(rest)), ""), (rest, "")


def _age(beat: FeedUpdate) -> str:
    if beat.recorded:
        return f"as of {beat.now:%Y-%m-%d %H:%M:%S}{' (end)' if beat.over else ''}"
    if beat.age is None:
        return "data age unknown"
    return f"data {beat.age:.1f}s old" if beat.age < 10.0 else f"data {duration(beat.age)} old"


def banner(beat: FeedUpdate | None) -> list[Line]:
    """Render the warning shown while a store is unreachable."""
    if beat is not None and beat.request_store_away and not is_old(beat):
        return [((f" streams are not current: {flat(beat.request_store_away)} ", "red"),)]
    if beat is None or not is_old(beat):
        return []
    if beat.recorded:
        return [((f" etcd was unreachable at this point: {flat(beat.away)} ", "red"),)]
    since = f", data is {duration(beat.age)} old" if beat.age is not None else ""
    return [
        ((f" etcd is unreachable{since}: actions are disabled ", "red"),),
        *([((f" {flat(beat.away)} ", "red"),)] if beat.away else []),
    ]


def tab_line(current: str, width: int) -> Line:
    """Render the tabs, with numbers only if the names do not fit."""
    short = sum(len(view.name) + 4 for view in VIEWS) > width
    found: list[tuple[str, str]] = []
    for view in VIEWS:
        here = view.name == current
        text = f"{view.key} {view.name}" if here or not short else view.key
        found += [(f"[{text}]" if here else f" {text} ", "bold" if here else "dim")]
    return tuple(found)


def foot(kind: Kind | None, width: int, sieve: str, *, near: bool) -> list[Line]:
    """Render the key hints and the active filter, `sieve`. Actions have priority when space is short.

    `kind` is None if actions are disabled; `near` means that the detail view is open.
    """
    acts = [f"^{action.key[-1]} {action.label}" for action in ACTIONS if kind in action.kinds]
    looks = list(NEAR if near else LOOKS)
    while len(text := "  ".join([*looks, *(["|", *acts] if acts else [])])) > width and len(looks) > 1:
        looks.pop()
    keys: Line = ((text if len(text) <= width else f"{text[: width - 1]}…", "dim"),)
    left_out: Line = (("  filter: ", "yellow"), (flat(sieve), "bold"), (" (esc clears)", "yellow"))
    return [left_out, keys] if sieve.strip() else [keys]
