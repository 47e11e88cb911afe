"""Lays the cluster's settings over a host's own: gateway.cluster.yaml over gateway.yaml, and the same for node.yaml."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from infctl.config.validation.yaml_source import Document, Path_, parse, read_file


def overlay_of(path: Path) -> Path:
    return path.with_suffix(".cluster.yaml")


def read_documents(path: Path) -> list[Document]:
    """Return the file's documents, with its overlay in the first. Raises ConfigError."""
    documents = parse(read_file(path), str(path))
    overlay = overlay_of(path)
    for upper in parse(read_file(overlay), str(overlay)) if overlay.exists() else ():
        if not documents:
            documents = [upper]
        elif isinstance(documents[0].data, dict) and isinstance(upper.data, dict):
            _merge(documents[0], upper)
    return documents


def _merge(lower: Document, upper: Document) -> None:
    lower.data = nest(dict(flatten(lower.data)) | dict(flatten(upper.data)))
    lower.spellings = {path: text for path, text in lower.spellings.items() if path not in upper.lines}
    lower.spellings |= upper.spellings
    lower.lines |= upper.lines
    lower.other_files |= dict.fromkeys(upper.lines, upper.file)
    lower.problems += upper.problems


def flatten(data: Mapping[str, Any], path: Path_ = ()) -> Iterator[tuple[Path_, Any]]:
    """Yield each value that is not a section with entries, and its key path."""
    for key, value in data.items():
        if isinstance(value, dict) and value:
            yield from flatten(value, (*path, key))
        else:
            yield (*path, key), value


def nest(values: Mapping[Path_, Any]) -> dict[Any, Any]:
    """The opposite of `flatten`. Where paths overlap, the later one counts."""
    data: dict[Any, Any] = {}
    for path, value in values.items():
        section = data
        for key in path[:-1]:
            if not isinstance(section.get(key), dict):
                section[key] = {}
            section = section[key]
        section[path[-1]] = value
    return data
