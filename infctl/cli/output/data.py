"""Machine-readable output: JSON, JSON Lines, YAML and addresses."""

import json
import sys
from collections.abc import Iterable
from typing import Any

lazy import msgspec
lazy import yaml

from infctl.cli import io
from infctl.view.kinds import Kind


def print_json(document: Any) -> None:
    """Print indented JSON. Uses msgspec if it is already loaded: a fifth of the time and half the memory."""
    if "msgspec" not in sys.modules:
        io.out(json.dumps(document, indent=2, ensure_ascii=False))
        return
    io.out(msgspec.json.format(msgspec.json.encode(document), indent=2).decode(), end="")
    io.out()


def print_lines(documents: Iterable[Any]) -> None:
    """Print one JSON document per line."""
    for document in documents:
        io.out(msgspec.json.encode(document).decode())


def print_yaml(document: Any) -> None:
    io.out(yaml.safe_dump(document, sort_keys=False, allow_unicode=True, default_flow_style=False), end="")


def print_names(kind: Kind, documents: list[dict[str, Any]]) -> None:
    for document in documents:
        io.out(f"{kind.value}/{document['metadata']['name']}")
