"""Removes secrets from documents, based on the names of fields, flags and variables.

It errs on the side of hiding, but always keeps numbers and booleans. All `env` values are removed, since any of them
could be a secret.
"""

import re
from typing import Any

from infctl.domain.engine.public_info import may_hold_secret

REDACTED = "(left out)"
_SECRET_WORDS = frozenset(
    (
        "secret",
        "secrets",
        "password",
        "passwd",
        "passphrase",
        "credential",
        "credentials",
        "apikey",
        "authorization",
        "bearer",
        "token",
    )
)
_SECRET_KEY_KINDS = frozenset(("admin", "api", "private", "access", "encryption", "signing"))
_WORDS = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z0-9]+")
_URL_CREDENTIALS = re.compile(r"(?<=://)[^/@\s]+@")
_URL_QUERY = re.compile(r"(://[^\s?]{1,512}\?)\S+")  # it may be a signature
_FLAG = re.compile(r"(--?[\w-]+)(=(.*))?", re.DOTALL)


def is_secret(name: str) -> bool:
    """Return whether the name suggests a secret: `HF_TOKEN` and `apiKey` do, `promptTokens` does not."""
    words = [word.lower() for word in _WORDS.findall(name)]
    if not words or words[-1] in ("file", "path"):
        return False
    return bool(_SECRET_WORDS.intersection(words)) or (
        words[-1] == "key" and bool(_SECRET_KEY_KINDS.intersection(words))
    )


def redacted(value: Any) -> Any:
    """Return a copy of the document without secrets."""
    if isinstance(value, dict):
        return {name: _redact_field(name, inner) for name, inner in value.items()}
    if isinstance(value, list):
        return _redact_arguments(value)
    if not isinstance(value, str):
        return value
    return _URL_QUERY.sub(rf"\1{REDACTED}", _URL_CREDENTIALS.sub(f"{REDACTED}@", value))


def _redact_field(name: str, value: Any) -> Any:
    if name == "env" and isinstance(value, dict):
        return dict.fromkeys(value, REDACTED)
    if is_secret(name) and value and not isinstance(value, (bool, int, float)):
        return REDACTED
    return redacted(value)


def _redact_arguments(values: list[Any]) -> list[Any]:
    """Redact a list that may be a command line: `--api-key x` and `--api-key=x`."""
    arguments: list[Any] = []
    next_is_secret = False
    for value in values:
        flag = _FLAG.fullmatch(value) if isinstance(value, str) else None
        is_secret_flag = flag is not None and (is_secret(flag[1]) or may_hold_secret(flag[1]))
        if next_is_secret and flag is None:
            arguments.append(REDACTED)
        elif flag and flag[2] and is_secret_flag:
            arguments.append(f"{flag[1]}={REDACTED}")
        else:
            arguments.append(redacted(value))
        next_is_secret = flag is not None and not flag[2] and is_secret_flag
    return arguments
