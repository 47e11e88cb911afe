"""The base class of all document types."""

from __future__ import annotations

import msgspec


class View(msgspec.Struct, frozen=True, rename="camel"):
    """A part of a document, serialised with camelCase keys."""
