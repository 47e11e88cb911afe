"""Generates API keys and adds them to the keys file.

The key is shown once. The file gets only its SHA-256 and keeps all existing lines.
"""

import hashlib
import os
import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from infctl.config.replace_file import replace_file
from infctl.config.security.api_keys import KeyPart, read_keys, seconds
from infctl.config.validation.check import check
from infctl.config.validation.yaml_source import parse, read_file
from infctl.domain.errors import ConfigError, UsageError
from infctl.domain.ids import check_name

PREFIX = "sk-infctl-"  # lets secret scanners recognise the key
_FILE_HEADER = "apiVersion: infctl/v1\nkind: ApiKeys\nkeys:\n"


@dataclass(frozen=True, slots=True)
class NewKey:
    """`entry` is YAML, one item of `keys:`."""

    key: str
    entry: str

    @property
    def fields(self) -> dict[str, Any]:
        (document,) = parse(self.entry.replace("-", " ", 1), "the new entry")
        part, _ = check(KeyPart, document)
        assert part is not None
        return part.model_dump(by_alias=True, exclude_defaults=True)


def new_key(name: str, *, operator: bool = False, expires: str = "", settings: Sequence[str] = ()) -> NewKey:
    """Generate a key. Raises UsageError for an invalid name or expiry."""
    check_name(name)
    key = PREFIX + secrets.token_urlsafe(32)
    lines = [f"- name: {name}", f"  sha256: {hashlib.sha256(key.encode()).hexdigest()}"]
    if operator:
        lines.append("  operator: true")
    if expires:
        try:
            seconds(expires)
        except ValueError as error:
            raise UsageError(f"--expires: {error}") from None
        lines.append(f'  expires: "{expires}"')
    for setting in settings:
        field, _, value = setting.partition("=")
        if not field.isalpha() or not value or not value.isprintable():
            raise UsageError(f"--set: {setting!r} is not FIELD=VALUE", hint="for example concurrent=8")
        lines.append(f"  {field}: {value}")
    generated = NewKey(key, "\n".join(lines) + "\n")
    read_keys(_FILE_HEADER + generated.entry, "the new entry")
    return generated


def add_entry(path: Path, entry: str) -> None:
    """Append an entry, creating the file if needed. Raises ConfigError, leaving the file unchanged."""
    path = Path(os.path.realpath(path))
    text = read_file(path) if path.exists() else ""
    old_keys = read_keys(text, str(path))
    indent = _find_indent(text)
    new_text = text.rstrip("\n") + "\n" if old_keys else _FILE_HEADER
    new_text += "".join(f"{indent}{line}\n" for line in entry.splitlines())
    if not old_keys and text.strip():
        raise _append_error(path, entry)
    try:
        is_intact = read_keys(new_text, str(path)) == [*old_keys, *read_keys(_FILE_HEADER + entry, "the new entry")]
    except ConfigError:
        is_intact = False
    if not is_intact:
        raise _append_error(path, entry)
    replace_file(path, new_text)


def _find_indent(text: str) -> str:
    """Return the indentation of the last list item."""
    items = [line for line in text.splitlines() if line.lstrip().startswith("- name:")]
    return items[-1][: len(items[-1]) - len(items[-1].lstrip())] if items else ""


def _append_error(path: Path, entry: str) -> ConfigError:
    return ConfigError(
        f"{path}: cannot append the entry to this file",
        hint="create the key without --keys-file and add its entry by hand",
    )
