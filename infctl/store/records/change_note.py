"""Who has changed a pool's templates, why, and how."""

import msgspec


class ChangedValue(msgspec.Struct, frozen=True):
    """A key of the spec or an engine flag, with secrets left out. None: it is not set."""

    name: str
    before: str | None
    after: str | None

    def __str__(self) -> str:
        before, after = ("unset" if value is None else value or '""' for value in (self.before, self.after))
        return f"{self.name}: {before} -> {after}"


class ChangeNote(msgspec.Struct, frozen=True, kw_only=True):
    """It is about the templates with this hash only: a writer that does not know notes leaves an old one in place."""

    template_hash: str
    actor: str = ""
    reason: str = ""
    values: list[ChangedValue] = msgspec.field(default_factory=list)
