"""Generates and imports API keys, changes their entries, and adds them to the keys file.

The key is shown once. The file gets only its SHA-256 and keeps all existing lines.
"""

import hashlib
import os
import re
import secrets
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from infctl.config.replace_file import replace_file
from infctl.config.security.api_keys import Entry, KeyPart, read_keys, seconds
from infctl.config.validation.check import check, check_choice, known_keys
from infctl.config.validation.yaml_source import fail, parse, read_file
from infctl.domain.errors import ConfigError, UsageError
from infctl.domain.ids import check_name

PREFIX = "sk-infctl-"  # lets secret scanners recognise the key
SHORTEST_SAFE_SECRET = 20  # 80 bits even in hex digits. Its unsalted hash lets a shorter one be guessed offline.
_LONGEST_SECRET = 8000  # a default nginx passes on no longer header
# a line of a .env file, of YAML or of a request, or a quoted string
_WRAPPED_SECRET = re.compile(r"""(export )?\w*(key|token|secret) ?=.*[^=].*|[\w-]+: .+|bearer .+|".*"|'.*'""", re.I)
_CHANGEABLE_FIELDS = [field for field in known_keys(KeyPart, ()) if field not in ("name", "sha256")]
_FILE_HEADER = "apiVersion: infctl/v1\nkind: ApiKeys\nkeys:\n"


@dataclass(frozen=True, slots=True)
class NewKey:
    """`entry` is YAML, one item of `keys:`."""

    key: str
    entry: str

    @property
    def fields(self) -> Entry:
        (document,) = parse(self.entry.replace("-", " ", 1), "the new entry")
        part, _ = check(KeyPart, document)
        assert part is not None
        return part.entry()


def parse_secret(text: str, file: str) -> str:
    """Return the one key in a file's text. Raises ConfigError, which never quotes it."""
    secret = text.strip()
    if not secret:
        problem = "is empty"
    elif "\n" in secret:
        problem = "has several lines"
    elif len(secret) > _LONGEST_SECRET:
        problem = f"is longer than {_LONGEST_SECRET} characters"
    elif not secret.isprintable():
        problem = "has an invisible character"
    elif _WRAPPED_SECRET.fullmatch(secret):
        problem = "has a name or quotes around the key"
    else:
        return secret
    raise ConfigError(f"{file}: {problem}", hint="it must hold only the key, as clients send it after `Bearer`")


def new_key(
    name: str, *, operator: bool = False, expires: str = "", settings: Sequence[str] = (), secret: str = ""
) -> NewKey:
    """Generate a key, or import `secret`. Raises UsageError for an invalid name or expiry."""
    check_name(name)
    key = secret or PREFIX + secrets.token_urlsafe(32)
    lines = [f"- name: {name}", f"  sha256: {hashlib.sha256(key.encode()).hexdigest()}"]
    if operator:
        lines.append("  operator: true")
    if expires:
        try:
            seconds(expires)
        except ValueError as error:
            raise UsageError(f"--expires: {error}") from None
        lines.append(f'  expires: "{expires}"')
    lines += [f"  {_to_yaml(setting)}" for setting in settings]
    generated = NewKey(key, "\n".join(lines) + "\n")
    read_keys(_FILE_HEADER + generated.entry, "the new entry")
    return generated


def _to_yaml(setting: str) -> str:
    """Turn FIELD=VALUE into a line of an entry. Raises UsageError."""
    field, _, value = setting.partition("=")
    if not value.strip() or not value.isprintable():
        raise UsageError(f"--set: {setting!r} is not FIELD=VALUE", hint="for example concurrent=8")
    return f"{_check_field(field, '--set')}: {value}"


def _check_field(field: str, flag: str) -> str:
    try:
        return check_choice(field, _CHANGEABLE_FIELDS, "field")
    except ValueError as error:
        raise UsageError(f"{flag}: {error}") from None


def parse_changes(settings: Sequence[str], removals: Sequence[str]) -> Entry:
    """Return the new value of each field; a removed one gets its default. Raises UsageError or ConfigError."""
    if not settings and not removals:
        raise UsageError("nothing to change", hint="pass --set FIELD=VALUE or --unset FIELD")
    (document,) = parse("\n".join(["name: any", *map(_to_yaml, settings)]), "--set")
    part, problems = check(KeyPart, document)
    fail([replace(problem, line=0) for problem in problems])
    assert part is not None
    for field in removals:
        if _check_field(field, "--unset") in document.data:
            raise UsageError(f"{field} is both set and unset")
    values = part.model_dump(by_alias=True)
    return {field: values[field] for field in _CHANGEABLE_FIELDS if field in document.data or field in removals}


def change_entry(entry: Entry, changes: Entry) -> Entry:
    return KeyPart.model_validate(entry | changes).entry()


def add_entry(path: Path, entry: str) -> None:
    """Append an entry, creating the file if needed. Raises ConfigError, leaving the file unchanged."""
    path = Path(os.path.realpath(path))
    text = read_file(path) if path.exists() else ""
    old_keys = read_keys(text, str(path))
    (added_key,) = read_keys(_FILE_HEADER + entry, "the new entry")
    if holder := next((key for key in old_keys if key.digest == added_key.digest), None):
        raise ConfigError(f"{path}: already has this key, under the name {holder.name}", hint="edit that entry")
    indent = _find_indent(text)
    new_text = text.rstrip("\n") + "\n" if old_keys else _FILE_HEADER
    new_text += "".join(f"{indent}{line}\n" for line in entry.splitlines())
    if not old_keys and text.strip():
        raise _append_error(path, entry)
    try:
        is_intact = read_keys(new_text, str(path)) == [*old_keys, added_key]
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
