"""A daemon's effective settings with the origin of each: flag, environment, file and line, or default."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from infctl.config.validation.check import Part
from infctl.config.validation.yaml_source import Document, Path_, dotted

_HEADER_KEYS = ("apiVersion", "kind")


@dataclass(frozen=True, slots=True)
class Value:
    """`key` as it is written in the file: `limits.stallSeconds`."""

    key: str
    value: object
    origin: str

    @property
    def text(self) -> str:
        match self.value:
            case "" | None | [] | ():
                return "-"
            case list() | tuple():
                return ",".join(map(str, self.value))
            case bool():
                return str(self.value).lower()
            case float():
                return f"{self.value:g}"
        return str(self.value)


def of_part(part: Part, document: Document | None, path: Path_ = ()) -> Iterator[Value]:
    """Yield the values from the file and the defaults, in model order."""
    for name, info in type(part).model_fields.items():
        key_path = (*path, info.alias or name)
        value = getattr(part, name)
        if key_path in [(head,) for head in _HEADER_KEYS]:
            continue
        if isinstance(value, Part):
            yield from of_part(value, document, key_path)
        elif document is not None and key_path in document.lines:
            yield Value(dotted(key_path), value, f"{document.file_of(key_path)}:{document.lines[key_path]}")
        else:
            yield Value(dotted(key_path), value, "default")


def overlaid(values: Iterable[Value], overrides: Iterable[Value]) -> list[Value]:
    """Override `values` with those in `overrides` that have the same key."""
    by_key = {value.key: value for value in overrides}
    return [by_key.get(value.key, value) for value in values]
