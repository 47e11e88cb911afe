"""One dashboard line for each rollout and intent in progress, whoever started it."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime

from infctl.view.humanize import clock
from infctl.view.printable import flat
from infctl.view.state.drains import intent_rows
from infctl.view.state.snapshot import Snapshot

_OVER = ("complete", "reverted", "failed")


def intent_lines(s: Snapshot, now: datetime, width: int, most: int) -> list[str]:
    """Return at most `most` lines, rollouts first; the last one counts any that do not fit."""
    found = list(_rollouts(s))
    for _, kind, target, actor, state, streams, waits, then in intent_rows(
        s, *{intent.target for intent in s.intents.values()}
    ):
        what, _, at = then.rpartition(" at ")
        parts = [state.removeprefix(f"{target.partition('/')[2]} ")]
        parts += [f"{streams} stream{'' if streams == '1' else 's'} left"] if streams not in ("-", "0") else []
        parts += [f"{what} at {clock(at, now).partition('.')[0]}"] if what else []
        parts += [f"waiting for {waits}"] if waits != "-" else []
        found.append(f"{kind} {target} by {actor}: {', '.join(parts)}")
    found = [text if len(text) <= width else f"{text[: width - 1]}…" for text in map(flat, found)]
    if len(found) <= most:
        return found
    return [*found[: most - 1], f"and {len(found) - most + 1} more in progress"]


def _rollouts(s: Snapshot) -> Iterator[str]:
    for name, status in sorted(s.pool_status.items()):
        if status.state not in _OVER:
            roles = status.roles.values()
            updated = f"{sum(one.updated for one in roles)} of {sum(one.groups for one in roles)} updated"
            yield f"rollout pool/{name}: {', '.join(filter(None, (status.state, updated, status.message)))}"
