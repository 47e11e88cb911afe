"""One dashboard line for each intent in progress, whoever created it."""

from __future__ import annotations

from datetime import datetime

from infctl.view.humanize import clock
from infctl.view.printable import flat
from infctl.view.state.drains import intent_rows
from infctl.view.state.snapshot import Snapshot


def intent_lines(s: Snapshot, now: datetime, width: int, most: int) -> list[str]:
    """Return at most `most` lines, oldest first; the last one counts any that do not fit."""
    found = []
    for _, kind, target, actor, state, streams, waits, then in intent_rows(
        s, *{intent.target for intent in s.intents.values()}
    ):
        what, _, at = then.rpartition(" at ")
        parts = [state.removeprefix(f"{target.partition('/')[2]} ")]
        parts += [f"{streams} stream{'' if streams == '1' else 's'} left"] if streams not in ("-", "0") else []
        parts += [f"{what} at {clock(at, now).partition('.')[0]}"] if what else []
        parts += [f"waiting for {waits}"] if waits != "-" else []
        text = flat(f"{kind} {target} by {actor}: {', '.join(parts)}")
        found.append(text if len(text) <= width else f"{text[: width - 1]}…")
    if len(found) <= most:
        return found
    return [*found[: most - 1], f"and {len(found) - most + 1} more in progress"]
