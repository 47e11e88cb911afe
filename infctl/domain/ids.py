"""The syntax of names and ids, validated on entry so that keys and command lines are unambiguous.

The time and random bytes are arguments: this module reads neither a clock nor entropy.
"""

import re
from dataclasses import dataclass
from hashlib import blake2b

from infctl.domain.errors import UsageError

NAME = re.compile(r"[a-z0-9]([-a-z0-9.]{0,61}[a-z0-9])?")
_STREAM = re.compile(r"r[a-z2-7]{26}([0-9a-f]{2}){0,2}")
_CLIENT_ID = re.compile(rf"(?:[a-z]+[-_])?({_STREAM.pattern})(?:_[0-9]+|-[0-9a-f]{{12}})?")  # also an engine's rid
_REQUEST_LENGTH = 27
_ADDRESSED = re.compile(r"[a-z0-9]([-a-z0-9.]*[a-z0-9])?")
# digits first, as in ASCII, so that the text sorts like the number
_BASE32 = "234567abcdefghijklmnopqrstuvwxyz"
_DIGITS = (_BASE32 * 8).encode()
# masks and shifts that spread 5-bit groups into bytes, halving the block size at each step
_SPREAD = [(sum((1 << 5 * n) - 1 << at for at in range(0, 256, 16 * n)), 3 * n) for n in (16, 8, 4, 2, 1)]


def check_name(text: str, what: str = "name") -> str:
    """Return `text` if it is a valid name. Raises UsageError."""
    if not NAME.fullmatch(text):
        raise UsageError(
            f"{what} {text!r} is not a valid name",
            hint="lower-case letters, digits, '-' and '.', at most 63, starting and ending with a letter or digit",
        )
    return text


def base32(raw: bytes, length: int) -> str:
    """Encode the first `length` characters (1 to 32) of `raw` in lower-case base32, big endian."""
    number = int.from_bytes(raw) << 5 * length >> 8 * len(raw)  # faster than `b32encode`
    for mask, shift in _SPREAD:
        number = number & mask | (number & ~mask) << shift
    return number.to_bytes(length).translate(_DIGITS).decode()


def stream_id(now_ms: int, entropy: bytes) -> str:
    """Make a time-ordered stream id, `r` and 26 base32 characters, from 11 bytes of entropy."""
    return "r" + base32(now_ms.to_bytes(6, "big") + entropy[:11], 26)


def made_at(stream: str) -> int:
    """Return the creation time of a stream id in epoch milliseconds."""
    return sum(_BASE32.index(digit) << 5 * place for place, digit in enumerate(stream[10:0:-1])) >> 2


def is_stream_id(text: str) -> bool:
    return _STREAM.fullmatch(text) is not None


def stream_of_client_id(text: str) -> str:
    """Return the stream or request in an id that an API gave out, such as `chatcmpl-…`; other text as it is."""
    match = _CLIENT_ID.fullmatch(text)
    return match[1] if match else text


def choice_ids(request: str, count: int) -> list[str]:
    """Return the ids of a request's streams. They have the same length, so none is a prefix of another (R3)."""
    if count == 1:
        return [request]
    digits = 2 if count <= 0x100 else 4
    return [f"{request}{number:0{digits}x}" for number in range(count)]


def request_of(stream: str) -> str:
    """Return the request id of a stream that is one of several choices, else ""."""
    return stream[:_REQUEST_LENGTH] if len(stream) > _REQUEST_LENGTH and _STREAM.fullmatch(stream) else ""


def launch_id(group: str, entropy: bytes) -> str:
    """Make a launch id, `<group>-` and 8 base32 characters, from 5 bytes of entropy."""
    return f"{group}-{base32(entropy, 8)}"


def is_launch_id(text: str, group: str) -> bool:
    """Check that `text` is a launch id of `group`, and therefore safe in a path."""
    return text.startswith(f"{group}-") and re.fullmatch(f"[{_BASE32}]{{8}}", text[len(group) + 1 :]) is not None


@dataclass(frozen=True, slots=True, order=True)
class Epoch:
    """A request's fencing token (R3): `term` changes only in the store, `attempt` only in the owning gateway."""

    term: int
    attempt: int


FIRST = Epoch(1, 1)  # most requests have no other


def engine_rid(stream: str, epoch: Epoch, gateway: int) -> str:
    """Return the engine's request id for one attempt. Its length is fixed because SGLang aborts by prefix (R3).

    `gateway` is the gateway's incarnation; its low 16 bits are used.
    """
    return f"{stream}-{epoch.term & 0xFFFF:04x}{epoch.attempt & 0xFFFF:04x}{gateway & 0xFFFF:04x}"


def room_of(rid: str) -> int:
    """Return the 63-bit bootstrap room that identifies one attempt to both workers of a pair (R3)."""
    return int.from_bytes(blake2b(rid.encode(), digest_size=8).digest(), "big") >> 1


def parse_address(text: str, kinds: dict[str, str]) -> tuple[str, str]:
    """Split `kind/name`; `kinds` maps each accepted word to its kind. Raises UsageError."""
    kind, slash, name = text.partition("/")
    if not slash or kind not in kinds:
        raise UsageError(
            f"{text!r} is not an address",
            hint=f"write kind/name with one of: {', '.join(sorted(set(kinds.values())))}",
        )
    if not _ADDRESSED.fullmatch(name):
        raise UsageError(
            f"{name!r} in {text!r} is not a valid name",
            hint="lower-case letters, digits, '-' and '.', starting and ending with a letter or digit",
        )
    return kinds[kind], name
