"""Reads the states, events and effects that `INFCTL_RECORD` wrote."""

from typing import Any

import msgspec

RENAMED = {"Condemned": "Blamed"}  # since release 0.5.0


def from_wire[T](kinds: tuple[type[T], ...], data: dict[str, Any]) -> T:
    """Invert `to_wire`. Raises KeyError for a type that is not in `kinds`."""
    by_name = {kind.__name__: kind for kind in kinds}
    fields = {name: value for name, value in data.items() if name != "type"}
    return msgspec.convert(fields, by_name[RENAMED.get(data["type"], data["type"])])
