"""Where a request ends among the bytes of a connection, for who wants to serve one past the HTTP parser (ADR 11).

Kept true: what is not plain beyond doubt has no known end. The parser alone says what such bytes mean.
"""

from __future__ import annotations

import re

UNKNOWN = -1
LONGEST_HEAD = 16 * 1024
LENGTH = re.compile(rb"\r\n(?i:content-length): ([0-9]{1,12})(?=\r\n)")


def missing(before: int, data: bytes) -> int:
    """Bytes that the request under way still lacks after `data`, where it lacked so many `before`.

    0: none is under way, the next byte begins one. Less: nobody knows, and that stays so.
    """
    if before or not data:
        return before - len(data)
    end = data.find(b"\r\n\r\n", 0, LONGEST_HEAD) + 4
    head = data[:end].lower()
    if end < 4 or b"transfer-encoding" in head or b"upgrade" in head or head.count(b"\n") != head.count(b"\r\n"):
        return UNKNOWN
    said = LENGTH.search(head)
    if head.count(b"content-length") != (said is not None) or not head.startswith((b"post /", b"get /", b"delete /")):
        return UNKNOWN
    return end + (int(said[1]) if said else 0) - len(data)
