"""Values of which each request makes some: frozen for the type checker, and not once more while they are made.

A frozen dataclass sets each field through `object.__setattr__`, which makes it several times as dear.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeVar, dataclass_transform

Kind = TypeVar("Kind")


@dataclass_transform(frozen_default=True)
def value(kind: type[Kind]) -> type[Kind]:
    """As `dataclass(frozen=True)`: equal by type and fields, hashable, and never changed."""
    return dataclass(unsafe_hash=True)(kind)


if TYPE_CHECKING:
    from dataclasses import replace as replace
else:

    def replace(original: Any, /, **changes: Any) -> Any:
        """That of `dataclasses` for a `value`, for a tenth of its price."""
        changed = object.__new__(type(original))
        changed.__dict__.update(original.__dict__, **changes)
        return changed
