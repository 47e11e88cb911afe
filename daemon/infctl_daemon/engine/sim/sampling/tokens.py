"""Choose the next token as a function of the prefix, the seed and the model revision.

A replay of prompt + k output ids yields exactly the tokens that would have followed. The state is a rolling hash, so a
step takes constant time. Output is valid UTF-8 if the prompt is, and sometimes contains a multi-byte character with one
token for each byte, so that faults can split a character.
"""

import json
from collections.abc import Container, Iterable, Sequence
from pathlib import Path
from typing import Any

from infctl_daemon.engine.sim.model import BYTE_CHARS

_MASK = (1 << 64) - 1
_GOLDEN = 0x9E3779B97F4A7C15
_PLANE = 0xF0
_PICTURES = 0x9F


def mix(x: int) -> int:
    """Scrambles 64 bits (the finaliser of splitmix64)."""
    x = ((x ^ (x >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
    x = ((x ^ (x >> 27)) * 0x94D049BB133111EB) & _MASK
    return x ^ (x >> 31)


def fold(state: int, token: int) -> int:
    """State of a prefix with one more token."""
    return mix(state ^ ((token + _GOLDEN) & _MASK))


def origin(seed: int, revision: str) -> int:
    """State of the empty prefix."""
    state = mix(seed & _MASK)
    for byte in revision.encode():
        state = fold(state, byte)
    return state


def _text_config(config: dict[str, Any]) -> dict[str, Any]:
    """Return the part of config.json that describes the language model."""
    for key in ("thinker_config", "llm_config", "language_config", "text_config"):
        if isinstance(config.get(key), dict):
            return _text_config(config[key])
    return config


def _context_length(config: dict[str, Any]) -> int:
    """Derive the context length as SGLang does: the first key present, stretched by RoPE scaling, else 2048."""
    rope = config.get("rope_scaling") or {}
    stretched = "original_max_position_embeddings" not in rope and rope.get("rope_type") != "llama3"
    for key in ("max_sequence_length", "seq_length", "max_seq_len", "model_max_length", "max_position_embeddings"):
        if config.get(key) is not None:
            return int(config[key] * (rope.get("factor", 1) if stretched else 1))
    return 2048


class Vocabulary:
    """Which token ids the model uses: words, other printable entries, and single bytes of longer characters."""

    def __init__(self, folder: Path) -> None:
        config = json.loads((folder / "config.json").read_text(encoding="utf-8"))
        tokenizer = json.loads((folder / "tokenizer.json").read_text(encoding="utf-8"))
        special = {t["id"] for t in tokenizer.get("added_tokens", [])}
        to_byte = {char: b for b, char in enumerate(BYTE_CHARS)}
        merge_prefixes = {m.split(" ")[0] if isinstance(m, str) else m[0] for m in tokenizer["model"].get("merges", [])}
        words: list[int] = []
        other: list[int] = []
        self._bytes: dict[int, bytes] = {}
        byte_tokens: dict[int, int] = {}
        self._byte_tokens = byte_tokens
        for text, token in tokenizer["model"]["vocab"].items():
            if token in special or any(char not in to_byte for char in text):
                continue
            raw = bytes(to_byte[char] for char in text)
            self._bytes[token] = raw
            if len(raw) == 1:
                byte_tokens[raw[0]] = token
            if raw.isascii() and raw.decode().isprintable():
                is_word = len(raw) > 2 and raw[:1] == b" " and raw[1:].isalpha() and text not in merge_prefixes
                (words if is_word else other).append(token)
        self._byte_level = (tokenizer.get("decoder") or {}).get("type") == "ByteLevel"
        text_config = _text_config(config)
        self.size = int(text_config.get("vocab_size") or config.get("vocab_size") or len(self._bytes) + len(special))
        self.context = _context_length(text_config)
        eos = config.get("eos_token_id")
        if not isinstance(eos, list):
            eos = [] if eos is None else [eos]
        self.eos: frozenset[int] = frozenset(eos)
        self.architectures: list[str] = config.get("architectures") or []
        self.model_type: str = config.get("model_type") or "sim"
        plain = sorted(words) or sorted(other) or [t for t in range(self.size) if t not in special]
        self.words: Sequence[int] = plain
        self.other: Sequence[int] = sorted(other) or plain
        self.tails: Sequence[int] = [byte_tokens[b] for b in range(0x80, 0xC0) if b in byte_tokens]
        leads = [0xC3, *range(0xE4, 0xEA), _PLANE, _PLANE, _PLANE]
        has_utf8_bytes = len(self.tails) == 64 and all(b in byte_tokens for b in leads)
        self.leads: Sequence[int] = [byte_tokens[b] for b in leads] if has_utf8_bytes else []
        # after the lead of a character of four bytes not every byte is legal; most of what follows here is emoji
        seconds = [*range(0x90, 0xC0), *[_PICTURES] * 208]
        self.seconds: Sequence[int] = [byte_tokens[b] for b in seconds] if has_utf8_bytes else []

    def bytes_of(self, token: int) -> bytes:
        """Return a token's text; a special token has none."""
        return self._bytes.get(token, b"")

    def tokens_of(self, data: Iterable[int]) -> list[int]:
        """Return the token of each byte that has one."""
        return [self._byte_tokens[byte] for byte in data if byte in self._byte_tokens]

    def missing(self, ids: Sequence[int]) -> int:
        """How many bytes the last character of `ids` still lacks."""
        tail = b"".join(self._bytes.get(t, b"\0") for t in ids[-4:])
        for back in range(1, min(4, len(tail)) + 1):
            byte = tail[-back]
            if byte & 0xC0 == 0x80:
                continue
            if byte >> 5 == 0b110:
                char_bytes = 2
            elif byte >> 4 == 0b1110:
                char_bytes = 3
            elif byte >> 3 == 0b11110:
                char_bytes = 4
            else:
                char_bytes = 1
            return max(0, char_bytes - back)
        return 0

    def _draw(self, x: int, missing: int) -> int:
        if missing and self.tails:
            return self.seconds[x & 255] if missing == 3 and self.seconds else self.tails[x & 63]
        kind = x & 127
        if kind < 2 and self.leads:
            return self.leads[(x >> 8) % len(self.leads)]
        if kind < 12:
            return self.other[(x >> 8) % len(self.other)]
        return self.words[(x >> 8) % len(self.words)]

    def choose(self, state: int, salt: int, missing: int, banned: Container[int] = ()) -> int:
        """The token that follows a prefix; `missing` as of `missing()`, `banned` ids are passed over."""
        x = mix(state ^ salt)
        for _ in range(64):
            token = self._draw(x, missing)
            if token not in banned:
                return token
            x = mix(x + 1)
        return token

    def follow(self, state: int, salt: int, missing: int) -> tuple[int, int, int]:
        """`choose`, `fold` and `after` in one, for the plain case: the token, the state and what is missing after it.

        Spelled out because a frame's price is mostly this: the same in calls costs twice as much.
        """
        x = state ^ salt
        x = ((x ^ (x >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
        x = ((x ^ (x >> 27)) * 0x94D049BB133111EB) & _MASK
        x ^= x >> 31
        if missing and self.tails:
            token = self.seconds[x & 255] if missing == 3 and self.seconds else self.tails[x & 63]
            missing -= 1
        else:
            kind = x & 127
            missing = 0
            if kind >= 12:
                token = self.words[(x >> 8) % len(self.words)]
            elif kind >= 2 or not self.leads:
                token = self.other[(x >> 8) % len(self.other)]
            else:
                token = self.leads[(x >> 8) % len(self.leads)]
                missing = self.missing((token,))
        x = state ^ ((token + _GOLDEN) & _MASK)
        x = ((x ^ (x >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
        x = ((x ^ (x >> 27)) * 0x94D049BB133111EB) & _MASK
        return token, x ^ (x >> 31), missing

    def ascii_texts(self) -> dict[int, str]:
        """Text of the tokens that are plain ASCII, where text of tokens is simply joined (byte-level decoding)."""
        return {t: raw.decode() for t, raw in self._bytes.items() if self._byte_level and raw.isascii()}

    def draws(
        self, state: int, salt: int, missing: int, banned: Container[int], first: int | None, count: int
    ) -> list[int]:
        """Up to `count` different tokens in the order of preference; without `first` it begins as `choose` does."""
        tokens: dict[int, None] = {} if first is None else {first: None}
        x = mix(state ^ salt)
        for _ in range(64 + count):
            token = self._draw(x, missing)
            if token not in banned:
                tokens[token] = None
                if len(tokens) == count:
                    break
            x = mix(x + 1)
        return list(tokens)

    def after(self, token: int, missing: int) -> int:
        """`missing` once `token` has been appended."""
        raw = self._bytes.get(token, b"\0")
        if len(raw) != 1 or raw[0] < 0x80:
            return self.missing([token])
        if raw[0] < 0xC0:
            return max(0, missing - 1)
        return self.missing([token])
