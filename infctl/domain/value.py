"""Cheap value classes for the request path: frozen for the type checker, but not at run time.

A frozen dataclass sets each field through `object.__setattr__`, which is several times slower.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, dataclass_transform


@dataclass_transform(frozen_default=True)
def value[Kind](kind: type[Kind]) -> type[Kind]:
    """Make a hashable dataclass that must not be mutated."""
    return dataclass(unsafe_hash=True)(kind)


if TYPE_CHECKING:
    from dataclasses import replace as replace
else:

    def replace(original: Any, /, **changes: Any) -> Any:
        """Copy a `value` with changes, like `dataclasses.replace` but much faster."""
        changed = object.__new__(type(original))
        changed.__dict__.update(original.__dict__, **changes)
        return changed
