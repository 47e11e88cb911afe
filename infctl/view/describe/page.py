"""The content of a `describe` or `explain` page, independent of how it is rendered."""

import shlex
from collections.abc import Sequence
from dataclasses import dataclass, field

from infctl.view.tones import Tone


@dataclass(frozen=True, slots=True)
class Table:
    """A table of related objects. `right` holds the indexes of right-aligned columns."""

    title: str
    heads: tuple[str, ...]
    rows: tuple[tuple[str, ...], ...]
    right: frozenset[int] = frozenset()


@dataclass(frozen=True, slots=True)
class EventRow:
    """An event: local time, age, type and message."""

    at: str
    age: str
    kind: str
    text: str


@dataclass(frozen=True, slots=True)
class Step:
    """A suggested next step, with an optional shell command."""

    text: str
    command: str = ""


@dataclass(slots=True)
class Page:
    """`state` and `why` form the headline. `earlier` counts omitted events, and `zone` is the time zone of those shown.
    An `eventful` page has an Events section even without events.
    """

    address: str
    state: str
    tone: Tone
    why: str = ""
    facts: list[tuple[str, str]] = field(default_factory=list)
    tables: list[Table] = field(default_factory=list)
    events: list[EventRow] = field(default_factory=list)
    earlier: int = 0
    zone: str = ""
    eventful: bool = True
    next: list[Step] = field(default_factory=list)

    def fact(self, label: str, *parts: str) -> None:
        """Add a labelled value from the non-empty parts, or "-" if there are none."""
        self.facts.append((label, ", ".join(p for p in parts if p) or "-"))

    def table(self, title: str, heads: tuple[str, ...], rows: Sequence[tuple[str, ...]], *, right: str = "") -> None:
        """Add a table unless it is empty; `right` names the right-aligned columns."""
        if rows:
            numbers = frozenset(i for i, head in enumerate(heads) if head in right.split())
            self.tables.append(Table(title, heads, tuple(rows), numbers))

    def step(self, text: str, command: str = "", *words: str) -> None:
        """Add a step. `words` are shell-quoted and appended to the command, since users copy it."""
        self.next.append(Step(text, " ".join([command, *map(shlex.quote, words)])))
