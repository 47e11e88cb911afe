"""Applies etcd key changes to a snapshot. All views get their records through it, so they cannot disagree."""

from typing import Any

from infctl.store.codec import decode
from infctl.store.record_table import RECORDS, match_key
from infctl.view.state.snapshot import Snapshot

# the snapshot fields that hold the mod revisions of another field's records
_REVISION_FIELDS = {"pools": "pool_revisions", "rollouts": "rollout_revisions", "groups": "spec_revisions"}


def _list_fields(prefix: str) -> tuple[str, ...]:
    fields = [field for _, field, _ in RECORDS[prefix]]
    return (*fields, *(_REVISION_FIELDS[field] for field in fields if field in _REVISION_FIELDS))


FIELDS = {prefix: _list_fields(prefix) for prefix in RECORDS}  # the snapshot fields filled from each prefix of `Keys`


def change(snapshot: Snapshot, parts: tuple[str, ...], value: bytes | None, revision: int) -> None:
    """Apply a put, or a delete if `value` is None. Raises BadRecord and keeps the old value on a decoding error."""
    if (match := match_key(parts)) is None:
        return
    field, record_type, names = match
    record = None if value is None else decode(record_type, value)
    if field == "parts":
        launch, host = names
        hosts = snapshot.parts.get(launch, {})
        _set_or_remove(hosts, host, record)
        _set_or_remove(snapshot.parts, launch, hosts or None)
        return
    name = names[0] if len(names) == 1 else names
    _set_or_remove(getattr(snapshot, field), name, record)
    if field in _REVISION_FIELDS:
        _set_or_remove(getattr(snapshot, _REVISION_FIELDS[field]), name, None if record is None else revision)


def _set_or_remove(table: dict[Any, Any], name: object, value: object) -> None:
    if value is None:
        table.pop(name, None)
    else:
        table[name] = value
