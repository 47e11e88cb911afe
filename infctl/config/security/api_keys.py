"""Reads the gateways' keys file: each API key's SHA-256, principal and limits.

Invariants: the file never contains a key, is not world-writable, and has one entry per digest.
"""

import re
import stat
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BeforeValidator, Field

from infctl.config.validation.check import Name, Part, check
from infctl.config.validation.yaml_source import Document, Problem, fail, parse, read_file
from infctl.domain.api_key import ApiKey, KeyLimits
from infctl.domain.errors import ConfigError

NOBODY = "anyone"  # the principal of anonymous clients

type Entry = dict[str, Any]  # one item of `keys:`, without the fields that have their defaults


def _check_principal(name: str) -> str:
    if name == NOBODY:
        raise ValueError(f"{NOBODY!r} is reserved for anonymous clients")
    return name


def _check_digest(digest: object) -> str:
    """Validate a digest without echoing it: an invalid value may be the key itself."""
    if not isinstance(digest, str) or not re.fullmatch("([0-9a-f]{64})?", digest):
        raise ValueError("expected the sha256 of a key: 64 digits of 0-9a-f")
    return digest


def _check_timestamp(text: str) -> str:
    seconds(text)
    return text


def seconds(text: str) -> float:
    """Parse a time into epoch seconds; a bare date means midnight UTC. Raises ValueError."""
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        raise ValueError(f"expected a time like 2027-01-31 or 2027-01-31T12:00:00Z, not {text!r}") from None
    return (moment if moment.tzinfo else moment.replace(tzinfo=UTC)).timestamp()


class KeyPart(Part):
    """One key or, without `sha256`, the client certificate whose CN is `name`."""

    name: Annotated[Name, AfterValidator(_check_principal)]
    sha256: Annotated[str, BeforeValidator(_check_digest)] = ""
    operator: bool = False
    requests_per_minute: int = Field(default=0, ge=0)
    tokens_per_minute: int = Field(default=0, ge=0)
    concurrent: int = Field(default=0, ge=0)
    weight: float = Field(default=1.0, ge=0.001, le=1_000_000)
    models: list[str] = Field(default_factory=list)
    expires: Annotated[str, AfterValidator(_check_timestamp)] | None = None

    def entry(self) -> Entry:
        return self.model_dump(by_alias=True, exclude_defaults=True)

    def key(self) -> ApiKey:
        limits = KeyLimits(self.requests_per_minute, self.tokens_per_minute, self.concurrent, frozenset(self.models))
        expires = max(1.0, seconds(self.expires)) if self.expires else 0.0  # 0 is never
        return ApiKey(self.name, bytes.fromhex(self.sha256), self.operator, limits, expires, self.weight)


class KeysDocument(Part):
    """`anonymous` and `open_operator_routes` act like the gateway's settings, but change without a restart."""

    api_version: Literal["infctl/v1"] = "infctl/v1"
    kind: Literal["ApiKeys"] = "ApiKeys"
    anonymous: bool = False
    open_operator_routes: bool = False
    keys: list[KeyPart] = Field(default_factory=list)

    def api_keys(self) -> list[ApiKey]:
        return [part.key() for part in self.keys]


def load_keys(path: Path) -> KeysDocument:
    """Load the file. Raises ConfigError listing every problem."""
    text = read_file(path)
    try:
        mode = stat.S_IMODE(path.stat().st_mode)
    except OSError as error:  # an editor has just moved it away
        raise ConfigError(f"{path}: {error.strerror}") from None
    if mode & 0o002:
        raise ConfigError(
            f"keys file {path} is world-writable (mode {mode:04o})", reason="KeysExposed", hint="chmod 640 it"
        )
    return _read_document(text, str(path))


def read_keys(text: str, file: str) -> list[ApiKey]:
    """Raises ConfigError."""
    return _read_document(text, file).api_keys()


def _read_document(text: str, file: str) -> KeysDocument:
    documents = parse(text, file)
    if len(documents) > 1:
        fail([documents[1].problem((), "a second document; this file must contain only one")])
    if not documents:
        return KeysDocument()
    keys_document, problems = check(KeysDocument, documents[0])
    fail(problems)
    assert keys_document is not None
    fail(_find_duplicates(keys_document, documents[0]))
    return keys_document


def _find_duplicates(keys_document: KeysDocument, document: Document) -> list[Problem]:
    """Find duplicate entries for a key or a certificate."""
    first_indexes: dict[str, int] = {}
    problems = []
    for i, part in enumerate(keys_document.keys):
        if (first := first_indexes.setdefault(part.sha256 or part.name, i)) != i:
            subject = "this key" if part.sha256 else f"the certificate of {part.name}"
            problems.append(document.problem(("keys", i), f"{subject} already has an entry: keys[{first}]"))
    return problems
