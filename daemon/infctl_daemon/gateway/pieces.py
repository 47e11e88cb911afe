"""What each token of a byte-level vocabulary stands for, learnt as they come: text is made by looking up and joining.

Such a vocabulary spells a printable byte as the Latin-1 character that it is, and the others, in their order, as the
characters from U+0100 on (GPT-2's `encoder.py`, which `tokenizers` follows).
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from tokenizers import Tokenizer
from tokenizers.decoders import ByteLevel

_UNPRINTABLE: Final = (*range(0x21), *range(0x7F, 0xA1), 0xAD)
_BYTE_OF: Final = {
    chr(0x100 + _UNPRINTABLE.index(byte) if byte in _UNPRINTABLE else byte): byte for byte in range(0x100)
}


class Raw(dict[int, bytes]):
    """The bytes of each token; none for one that is skipped or unknown."""

    def __init__(self, tokenizer: Tokenizer, skip_special_tokens: bool) -> None:
        self._tokenizer = tokenizer
        self._skip = skip_special_tokens

    def __missing__(self, token: int) -> bytes:
        text = str(self._tokenizer.decode([token], skip_special_tokens=self._skip))
        raw = text.encode()
        if "\ufffd" in text:
            spelt = self._tokenizer.id_to_token(token) or ""
            if all(letter in _BYTE_OF for letter in spelt):  # else an added token, which means what it says
                raw = bytes(_BYTE_OF[letter] for letter in spelt)
        self[token] = raw
        return raw


class Pieces(dict[int, str | None]):
    """The text of each token by itself; None for a part of a character."""

    def __init__(self, raw: Raw) -> None:
        self.raw = raw

    def __missing__(self, token: int) -> str | None:
        text = self.raw[token].decode(errors="replace")
        self[token] = piece = None if "\ufffd" in text else text
        return piece


@lru_cache(maxsize=8)
def pieces_of(tokenizer: Tokenizer, skip_special_tokens: bool) -> Pieces | None:
    """None where the text of a token depends on its neighbours; most models have bytes."""
    return Pieces(Raw(tokenizer, skip_special_tokens)) if isinstance(tokenizer.decoder, ByteLevel) else None
