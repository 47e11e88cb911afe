"""The base class of all document types, and their conversion to plain data."""

from typing import Any

import msgspec


class View(msgspec.Struct, frozen=True, rename="camel"):
    """A part of a document, serialised with camelCase keys."""


def as_document(view: View) -> dict[str, Any]:
    """Convert a view to plain data, with `apiVersion` as the first key."""
    fields: dict[str, Any] = msgspec.to_builtins(view)
    return {"apiVersion": fields.pop("apiVersion"), **fields}
