"""The bytes of tokens, as lazily built tables. With a byte-level vocabulary, decoding is a lookup and a join.

Such a vocabulary spells a printable byte as its Latin-1 character, and the other bytes, in order, as the characters
from U+0100 on (GPT-2's `encoder.py`, which `tokenizers` follows). A byte-fallback vocabulary has tokens like `<0xE6>`.
"""

import re
from bisect import bisect_right
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

from tokenizers import Tokenizer
from tokenizers.decoders import ByteLevel

_UNPRINTABLE: Final = (*range(0x21), *range(0x7F, 0xA1), 0xAD)
_BYTE_OF: Final = {
    chr(0x100 + _UNPRINTABLE.index(byte) if byte in _UNPRINTABLE else byte): byte for byte in range(0x100)
}
_FALLBACK: Final = re.compile(r"<0x([0-9A-F]{2})>")
_LEAD_BYTES: Final = (b"\xc0", b"\xe0", b"\xf0")  # UTF-8 characters of 2, 3 and 4 bytes begin at these
MAX_CHARACTER_IDS: Final = 4  # maximum ids per character


class TokenBytes(dict[int, bytes]):
    """The bytes of each token; empty for skipped and unknown tokens."""

    def __init__(self, tokenizer: Tokenizer, skip_special_tokens: bool) -> None:
        self._tokenizer = tokenizer
        self._skip = skip_special_tokens

    def __missing__(self, token: int) -> bytes:
        text = str(self._tokenizer.decode([token], skip_special_tokens=self._skip))
        raw = text.encode()
        if "\ufffd" in text:
            spelling = self._tokenizer.id_to_token(token) or ""
            if fallback := _FALLBACK.fullmatch(spelling):
                raw = bytes.fromhex(fallback[1])
            elif all(letter in _BYTE_OF for letter in spelling):  # otherwise it is an added token, which is literal
                raw = bytes(_BYTE_OF[letter] for letter in spelling)
        self[token] = raw
        return raw


class TokenTexts(dict[int, str | None]):
    """The text of each token on its own; None if it holds a partial character."""

    def __init__(self, raw: TokenBytes) -> None:
        self.raw = raw

    def __missing__(self, token: int) -> str | None:
        text = self.raw[token].decode(errors="replace")
        self[token] = piece = None if "\ufffd" in text else text
        return piece


@lru_cache(maxsize=8)
def bytes_of(tokenizer: Tokenizer) -> TokenBytes:
    """Return the bytes of every token, including special ones."""
    return TokenBytes(tokenizer, skip_special_tokens=False)


def last_ids(tokenizer: Tokenizer, ids: Sequence[int], count: int) -> list[int]:
    """Return the last `count` ids, and up to three more so that they begin with a whole character.

    A byte-fallback decoder replaces a whole run of byte tokens with U+FFFD if any part of the run is invalid.
    """
    raw = bytes_of(tokenizer)
    start = max(0, len(ids) - count)
    limit = max(0, start - MAX_CHARACTER_IDS + 1)
    while start > limit and b"\x80" <= raw[ids[start]] < b"\xc0":
        start -= 1
    return list(ids[start:])


def partial_character(tokenizer: Tokenizer, ids: Sequence[int]) -> int:
    """Return how many byte-fallback tokens at the end of `ids` are the start of an incomplete character."""
    last = last_ids(tokenizer, ids, 1)
    if not last or not all(_FALLBACK.fullmatch(tokenizer.id_to_token(token) or "") for token in last):
        return 0
    lead = bytes_of(tokenizer)[last[0]]
    character_length = 1 + bisect_right(_LEAD_BYTES, lead)
    return len(last) if len(last) < character_length else 0


@lru_cache(maxsize=8)
def pieces_of(tokenizer: Tokenizer, skip_special_tokens: bool) -> TokenTexts | None:
    """Return the table, or None if the tokenizer is not byte-level and a token's text depends on its neighbours."""
    return TokenTexts(TokenBytes(tokenizer, skip_special_tokens)) if isinstance(tokenizer.decoder, ByteLevel) else None
