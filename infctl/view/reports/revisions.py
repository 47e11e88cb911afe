"""The documents and table of `infctl rollout history`."""

from datetime import datetime

from infctl.store.records.change_note import ChangedValue
from infctl.view.humanize import age, some_of
from infctl.view.models.base import View
from infctl.view.models.resources import ApiVersion
from infctl.view.models.specs import RoleSpecView

HEADS = ("REVISION", "STATE", "TEMPLATE", "AGE", "BY", "CHANGED")


class RevisionView(View, frozen=True, kw_only=True, tag_field="kind", tag="Revision"):
    """One version of a pool's templates, and how its rollout ended.

    `current`: the controller runs or rolls out this one. `changed` lists the keys that differ from the revision before.
    `values` are those that `actor` has changed, for `reason`. Secrets and the values of `env` are left out everywhere.
    """

    api_version: ApiVersion
    number: int
    template_hash: str
    state: str
    message: str | None
    at: str | None
    current: bool
    changed: list[str]
    values: list[ChangedValue]
    actor: str | None
    reason: str | None
    roles: dict[str, RoleSpecView]


def row(revision: RevisionView, now: datetime) -> tuple[str, ...]:
    """Return the cells for `HEADS`."""
    message = f" ({revision.message})" if revision.message and revision.state != "complete" else ""
    changes = ", ".join(map(str, revision.values)) or some_of(revision.changed)
    reason = f"reason: {revision.reason}" if revision.reason else ""
    number = f"{revision.number}{' (current)' if revision.current else ''}"
    return (
        number,
        revision.state,
        revision.template_hash,
        age(revision.at, now),
        revision.actor or "-",
        f"{'; '.join(filter(None, (changes, reason))) or '-'}{message}",
    )
