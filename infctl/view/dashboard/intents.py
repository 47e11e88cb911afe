"""One dashboard line for each rollout and intent in progress, whoever started it."""

from collections.abc import Iterator
from datetime import datetime

from infctl.view.humanize import clock
from infctl.view.printable import flat
from infctl.view.state.intents import intent_rows
from infctl.view.state.snapshot import Snapshot

_FINAL_STATES = ("complete", "reverted", "failed")


def intent_lines(snapshot: Snapshot, now: datetime, width: int, max_lines: int) -> list[str]:
    """Return at most `max_lines` lines, rollouts first; the last one counts any that do not fit."""
    lines = list(_rollout_lines(snapshot))
    targets = {intent.target for intent in snapshot.intents.values()}
    for _, kind, target, actor, state, streams, waits, next_step in intent_rows(snapshot, *targets):
        step, _, at = next_step.rpartition(" at ")
        parts = [state.removeprefix(f"{target.partition('/')[2]} ")]
        if streams not in ("-", "0"):
            parts.append(f"{streams} stream{'' if streams == '1' else 's'} left")
        if step:
            parts.append(f"{step} at {clock(at, now).partition('.')[0]}")
        if waits != "-":
            parts.append(f"waiting for {waits}")
        lines.append(f"{kind} {target} by {actor}: {', '.join(parts)}")
    lines = [text if len(text) <= width else f"{text[: width - 1]}…" for text in map(flat, lines)]
    if len(lines) <= max_lines:
        return lines
    return [*lines[: max_lines - 1], f"and {len(lines) - max_lines + 1} more in progress"]


def _rollout_lines(snapshot: Snapshot) -> Iterator[str]:
    for name, status in sorted(snapshot.pool_status.items()):
        if status.rollout_state not in _FINAL_STATES:
            roles = status.roles.values()
            updated = f"{sum(role.updated for role in roles)} of {sum(role.groups for role in roles)} updated"
            yield f"rollout pool/{name}: {', '.join(filter(None, (status.state, updated, status.message)))}"
