"""A recorded reason why a group or node is unavailable."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Signal:
    """`name` is a stable identifier. `since` is an RFC 3339 time or empty, and `by` is who
    recorded it. A `partial` signal blocks only some requests. `command` fixes it or shows more.
    """

    name: str
    detail: str
    since: str = ""
    clears: str = ""
    by: str = ""
    partial: bool = False
    command: str = ""

    @property
    def summary(self) -> str:
        """The detail, after the name unless that only repeats a group's phase."""
        return self.detail if self.name.startswith("Phase") else f"{self.name}: {self.detail}"
