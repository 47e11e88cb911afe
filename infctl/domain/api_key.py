"""An API key's principal, limits and expiry. Only the key's digest is held, never the key."""

from dataclasses import dataclass

ID_LENGTH = 12  # hex digits of a key's digest


@dataclass(frozen=True, slots=True)
class KeyLimits:
    """Per-key limits; 0 or an empty set means unlimited.

    `tokens_per_minute` counts prompt and output tokens, `concurrent` the choices being generated.
    """

    requests_per_minute: int = 0
    tokens_per_minute: int = 0
    concurrent: int = 0
    models: frozenset[str] = frozenset()

    def allows(self, model: str) -> bool:
        return not self.models or model in self.models


@dataclass(frozen=True, slots=True)
class ApiKey:
    """`name` is the principal, which two keys may share during rotation. An entry without a digest applies to the
    client certificate of that name. `expires_at` is in epoch seconds; 0: never."""

    name: str
    digest: bytes = b""
    operator: bool = False
    limits: KeyLimits = KeyLimits()
    expires_at: float = 0.0
    weight: float = 1.0  # its share of a full pool, relative to other keys

    @property
    def id(self) -> str:
        """What tells the keys of one name apart; "" for a certificate."""
        return self.digest.hex()[:ID_LENGTH]

    def expired(self, now: float) -> bool:
        return 0 < self.expires_at <= now
