"""Notes in a pool's spec who has changed its templates, why, and how, for `infctl rollout history`.

Invariant: a note has no secret and a bounded size, because every gateway and daemon receives those of ten revisions.
"""

import json
from collections.abc import Iterator
from typing import Any

from msgspec.structs import replace

from infctl.client.connect import actor
from infctl.client.ops.diff import FieldChange, TakesEffect, changes
from infctl.domain.engine.flags import split_flags, values_in
from infctl.domain.redaction import remove_secrets
from infctl.store.records.change_note import ChangedValue, ChangeNote
from infctl.store.records.cluster import PoolSpec
from infctl.store.spec_hash import template_hash
from infctl.view.redact import REDACTED, redacted

MAX_VALUES = 40  # more than a long command line has flags
MAX_CHARACTERS = 300  # of a value or reason; enough for an image with its digest


def with_change_note(before: PoolSpec | None, after: PoolSpec, reason: str) -> PoolSpec:
    """Return `after` with a new note if it starts a revision, and otherwise with the note of `before`."""
    if before and template_hash(before) == template_hash(after):
        return replace(after, change_note=before.change_note)
    note = ChangeNote(
        template_hash=template_hash(after),
        actor=actor(),
        reason=_shorten(remove_secrets(reason)),
        values=list_changed_values(before, after) if before else [],
    )
    return replace(after, change_note=note if after.roles else None)


def list_changed_values(before: PoolSpec, after: PoolSpec) -> list[ChangedValue]:
    """Return the changes that need a rollout."""
    rolled_out = (change for change in changes(before, after) if change.takes_effect is TakesEffect.ROLLOUT)
    values = [value for change in rolled_out for value in split_change(change)]
    if before.restarted_at != after.restarted_at:
        values.append(ChangedValue("restartedAt", before.restarted_at or None, after.restarted_at or None))
    return values[:MAX_VALUES]


def split_change(change: FieldChange) -> Iterator[ChangedValue]:
    """Yield the change without its secrets, and that of `engineArgs` flag by flag."""
    if not change.field.endswith(".engineArgs"):
        yield ChangedValue(change.field, _format(change.field, change.before), _format(change.field, change.after))
        return
    old = split_flags(change.before or ())
    new = split_flags(change.after or ())
    role = change.field.removesuffix("template.engineArgs").replace(".", " ")
    for flag in old | new:
        if values_in(old.get(flag)) != values_in(new.get(flag)):
            yield ChangedValue(f"{role}{flag}", _format_flag(flag, old.get(flag)), _format_flag(flag, new.get(flag)))


def _format(field: str, value: Any) -> str | None:
    if value is None:
        return None
    if ".env." in field:
        return REDACTED
    (value,) = redacted({field.rpartition(".")[2]: value}).values()
    return _shorten(remove_secrets(value if isinstance(value, str) else json.dumps(value)))


def _format_flag(flag: str, words: list[str] | None) -> str | None:
    if (values := values_in(words)) is None:
        return None
    if not values:
        return "set"
    (argument,) = redacted([remove_secrets(f"{flag}={' '.join(values)}")])
    return _shorten(argument.partition("=")[2])


def _shorten(text: str) -> str:
    return text if len(text) <= MAX_CHARACTERS else f"{text[:MAX_CHARACTERS]}…"
