"""Parses `Last-Event-ID` and checks it against the committed tokens.

<p>-<crc>                one choice: p tokens, and the CRC-32 of their ids
<p0>.<p1>.…-<crc>        several choices: the CRC-32 of their checksums, in order
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass

from infctl_daemon.gateway.errors import invalid
from infctl_daemon.gateway.request.generation import MAX_STREAMS
from infctl_daemon.gateway.tokenizer.checksum import crc_of

_EVENT_ID = re.compile(r"([0-9]{1,9}(?:\.[0-9]{1,9})*)-([0-9a-f]{8})")
MAX_LENGTH = 10 * MAX_STREAMS + 9


@dataclass(frozen=True, slots=True)
class EventId:
    """`positions` holds the token count of each choice."""

    positions: tuple[int, ...]
    digest: int


def read_event_id(text: str) -> EventId | None:
    """Parse the header; return None if it is empty. Raises ClientError."""
    if not text:
        return None
    match = _EVENT_ID.fullmatch(text) if len(text) <= MAX_LENGTH else None
    if match is None:
        raise invalid("Last-Event-ID must be the id of an event of this stream", "last-event-id")
    return EventId(tuple(map(int, match[1].split("."))), int(match[2], 16))


def fits(event_id: EventId, choices: Sequence[Sequence[int]]) -> bool:
    """Return whether these choices begin with exactly the tokens that the client has."""
    if len(event_id.positions) != len(choices):
        return False
    if any(position > len(ids) for position, ids in zip(event_id.positions, choices, strict=True)):
        return False
    crcs = [crc_of(ids[:position]) for position, ids in zip(event_id.positions, choices, strict=True)]
    return event_id.digest == (crcs[0] if len(crcs) == 1 else crc_of(crcs))
