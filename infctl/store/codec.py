"""Encodes records as JSON with a schema version `v`. Unknown fields survive a rewrite.

Stored values may come from another version or program: invalid ones raise `BadRecord`, and the caller decides whether
to skip them.
"""

from dataclasses import dataclass, is_dataclass
from typing import Any

import msgspec

from infctl.domain.errors import InfctlError


class BadRecord(InfctlError):
    """A stored value does not match its key's record type."""

    reason = "BadRecord"
    hint = "infctl doctor names unreadable records; infctl apply replaces that of a pool, a group or the policy"


class Record(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=False):
    """Base of every stored record. `v` is the version of the schema that wrote it."""

    v: int = 1


_decoder: msgspec.json.Decoder[dict[str, Any]] = msgspec.json.Decoder(dict[str, Any])


def encode(record: Record) -> bytes:
    return msgspec.json.encode(record)


def decode[R: Record](kind: type[R], value: bytes) -> R:
    """Read one record. Raises BadRecord with the field that is wrong."""
    try:
        return msgspec.json.decode(value, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise BadRecord(f"{kind.__name__}: {error}") from None


def try_decode[R: Record](kind: type[R], value: bytes | None) -> R | None:
    """Read one record. Return None if the value is missing or bad."""
    try:
        return decode(kind, value) if value else None
    except BadRecord:
        return None


@dataclass(frozen=True, slots=True)
class Stored[R: Record]:
    """A record together with the fields that this version does not know."""

    record: R
    unknown: dict[str, Any]
    mod_revision: int = 0

    def encode(self, record: R) -> bytes:
        """Encode `record`, keeping the unknown fields."""
        return msgspec.json.encode(_merge_unknown(msgspec.to_builtins(record), self.unknown))


def decode_stored[R: Record](kind: type[R], value: bytes, mod_revision: int = 0) -> Stored[R]:
    """Read a record that will be written back."""
    record = decode(kind, value)
    try:
        raw = _decoder.decode(value)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise BadRecord(f"{kind.__name__}: {error}") from None
    return Stored(record, _find_unknown(record, raw), mod_revision)


def _find_unknown(record: Any, raw: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of `raw` that `record`, a struct or a dataclass, lacks, recursively."""
    known_names = record.__struct_fields__ if isinstance(record, msgspec.Struct) else record.__dataclass_fields__
    unknown: dict[str, Any] = {}
    for name, value in raw.items():
        if name not in known_names:
            unknown[name] = value
            continue
        section = getattr(record, name)
        has_fields = isinstance(section, msgspec.Struct) or is_dataclass(section)
        if has_fields and (nested := _find_unknown(section, value)):
            unknown[name] = nested
    return unknown


def _merge_unknown(known: dict[str, Any], unknown: dict[str, Any]) -> dict[str, Any]:
    for name, value in unknown.items():
        known[name] = _merge_unknown(known[name], value) if name in known else value
    return known
