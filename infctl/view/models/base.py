"""The base class of all document types."""

import msgspec


class View(msgspec.Struct, frozen=True, rename="camel"):
    """A part of a document, serialised with camelCase keys."""
