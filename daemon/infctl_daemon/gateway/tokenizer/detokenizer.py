"""Incremental detokenizer. It runs in the gateway, so a migration cannot split a character or a stop string.

It never emits a partial character or text that may turn out to begin a stop string. Like the engine, it trims stop
strings and stop tokens unless `no_stop_trim` is set.
"""

from collections.abc import Container, Sequence
from typing import Final

from tokenizers import Tokenizer
from tokenizers.decoders import DecodeStream

from infctl.domain.parsing.tool_calls import overlap
from infctl_daemon.gateway.tokenizer.byte_vocab import (
    MAX_CHARACTER_IDS,
    TokenTexts,
    last_ids,
    partial_character,
    pieces_of,
)

CONTEXT_IDS: Final = 6  # prompt ids that decide whether a leading space belongs to the first token
BULK_DECODE_IDS: Final = 32  # a first batch with more ids than this is decoded in one call


class Detokenizer:
    """Decodes a stream's committed ids. `ends` are the stop tokens whose text is trimmed."""

    __slots__ = ("_batched_ids", "_context", "_decoded_length", "_emitted", "_ends", "_held_stop", "_ids",
                 "_is_stream_behind", "_lookup", "_pending", "_pieces", "_prompt", "_repeated_length", "_silent_ids",
                 "_skip_special", "_stops", "_stream", "_tokenizer", "_trim")  # fmt: skip

    def __init__(
        self,
        tokenizer: Tokenizer,
        prompt_ids: Sequence[int],
        *,
        stops: Sequence[str] = (),
        skip_special_tokens: bool = True,
        no_stop_trim: bool = False,
        ends: Container[int] = (),
    ) -> None:
        self._tokenizer = tokenizer
        self._prompt = self._context = last_ids(tokenizer, prompt_ids, CONTEXT_IDS)
        self._skip_special = skip_special_tokens
        self._stream: DecodeStream | None = None
        self._pieces = None if ends else pieces_of(tokenizer, skip_special_tokens)
        self._lookup: TokenTexts | None = None  # set at a character boundary, where the next id can be looked up
        if self._pieces is not None and prompt_ids and self._pieces[prompt_ids[-1]]:
            self._lookup = self._pieces
        self._is_stream_behind = True  # `_stream` has not seen the latest ids
        self._stops = tuple(filter(None, stops))
        self._trim = not no_stop_trim
        self._ends = ends
        self._held_stop: list[int] = []
        self._ids: list[int] = []
        self._decoded_length = 0  # characters decoded so far
        self._silent_ids = 0  # ids since the decoder last returned text
        self._batched_ids: list[int] = []  # ids batched during a long silent run, which each step decodes again
        self._repeated_length = 0  # characters of context that the decoder will repeat
        self._pending = ""
        self._emitted: list[str] = []
        if self._lookup is None and (partial := partial_character(tokenizer, self._prompt)):
            self._context = self._prompt[:-partial]  # the output completes the character
            self.feed(self._prompt[-partial:])

    @property
    def text(self) -> str:
        """All text emitted so far."""
        if len(self._emitted) > 1:
            self._emitted = ["".join(self._emitted)]
        return self._emitted[0] if self._emitted else ""

    def fresh(self) -> Detokenizer:
        """Return a detokenizer for the same request that has seen no output."""
        return Detokenizer(
            self._tokenizer,
            self._prompt,
            stops=self._stops,
            skip_special_tokens=self._skip_special,
            no_stop_trim=not self._trim,
            ends=self._ends,
        )

    def decode_prefix(self, ids: Sequence[int]) -> str:
        """Return the text that had been emitted after `ids`, a prefix of this stream."""
        return self.fresh().feed(ids)

    def feed(self, ids: Sequence[int]) -> str:
        """Decode new ids and return the text that is safe to emit."""
        if (pieces := self._lookup) is not None and len(ids) == 1 and (piece := pieces[ids[0]]) is not None:
            self._ids.append(ids[0])
            self._decoded_length += len(piece)
            self._is_stream_behind = True
            return self._emit(self._pending + piece) if piece else ""
        if len(ids) > BULK_DECODE_IDS and not self._ids:
            self._lookup = None  # a single decode call is cheaper than lookups
        elif self._pieces is not None and len(ids) > 1:
            return self._feed_joined(ids)
        if self._ends:
            ids = self._hold_stop_token(ids)
        self._ids.extend(ids)
        new_text = self._decode(ids)
        if not new_text:
            return ""
        self._decoded_length += len(new_text)
        return self._emit(self._pending + new_text)

    def _feed_joined(self, ids: Sequence[int]) -> str:
        """Join the bytes from the first character boundary to the last complete token; feed the other ids singly."""
        emitted = ""
        begin = 0
        end = len(ids)
        while begin < end and self._lookup is None and self._pieces is not None:
            emitted += self.feed((ids[begin],))
            begin += 1
        if (pieces := self._lookup) is None:
            return emitted + self.feed(ids[begin:]) if begin < end else emitted
        while end > begin and not pieces[ids[end - 1]]:
            end -= 1
        if complete_ids := ids[begin:end]:
            text = b"".join(map(pieces.raw.__getitem__, complete_ids)).decode(errors="replace")
            self._ids += complete_ids
            self._decoded_length += len(text)
            self._is_stream_behind = True
            emitted += self._emit(self._pending + text)
        return emitted + "".join([self.feed((token,)) for token in ids[end:]])

    def _hold_stop_token(self, ids: Sequence[int]) -> Sequence[int]:
        """Hold back a trailing stop token, which may be the stream's last."""
        ids = [*self._held_stop, *ids]
        self._held_stop = []
        if ids and ids[-1] in self._ends:
            self._held_stop = [ids.pop()]
        return ids

    def feed_each(self, ids: Sequence[int]) -> tuple[str, list[int]]:
        """Do as `feed`, and also return each id's character offset in the whole text."""
        emitted: list[str] = []
        offsets: list[int] = []
        for token in ids:
            offsets.append(self._decoded_length)
            emitted.append(self.feed((token,)))
        return "".join(emitted), offsets

    def _decode(self, ids: Sequence[int]) -> str:
        if self._is_stream_behind:
            self._begin_after(len(self._ids) - len(ids))
        if self._stream is not None:
            try:
                if len(ids) == 1:
                    return self._step(ids[0]) or ""
                # first batch only: later, this would decode all earlier ids again
                if len(ids) > BULK_DECODE_IDS and len(ids) == len(self._ids) and (end := self._character_end()):
                    return self._decode_in_bulk(end)
                return "".join([piece for token in ids if (piece := self._step(token))])
            except Exception:  # the library raises bare Exception when a prefix decodes differently later on
                self._stream = None
                self._lookup = self._pieces = None
        tail = self._decode_tail()
        return "" if tail.endswith("\ufffd") else tail

    def _character_end(self) -> int:
        """Return the number of ids up to the last character boundary, or 0 if there is none near the end."""
        for end in range(len(self._ids), len(self._ids) - MAX_CHARACTER_IDS, -1):
            trailing_ids = last_ids(
                self._tokenizer, self._ids[max(0, end - 3 * MAX_CHARACTER_IDS) : end], 2 * MAX_CHARACTER_IDS
            )
            if not self._tokenizer.decode(trailing_ids, skip_special_tokens=self._skip_special).endswith("\ufffd"):
                return end
        return 0

    def _decode_in_bulk(self, end: int) -> str:
        """Decode the first `end` ids in one call, and the few after them incrementally."""
        text = self._decode_tail(end)
        self._begin_after(end)
        return text + "".join([piece for token in self._ids[end:] if (piece := self._step(token))])

    def _begin_after(self, end: int) -> None:
        """Restart the incremental decoder after the first `end` ids."""
        context_ids = last_ids(
            self._tokenizer, [*self._context, *self._ids[max(0, end - 2 * CONTEXT_IDS) : end]], CONTEXT_IDS
        )
        text = self._tokenizer.decode(context_ids, skip_special_tokens=self._skip_special)
        self._silent_ids = 0
        self._batched_ids = []
        self._is_stream_behind = False
        self._repeated_length = 0
        if text.endswith("\ufffd"):  # after a partial character, the library repeats the context
            self._batched_ids = context_ids
            self._repeated_length = len(text)
            context_ids = []
        self._stream = DecodeStream(ids=context_ids, skip_special_tokens=self._skip_special)

    def _step(self, token: int) -> str | None:
        self._batched_ids.append(token)
        # Each step decodes the whole silent run again. Beyond 64 ids, batches grow with it to keep the cost linear.
        if len(self._batched_ids) * 8 < self._silent_ids - 64:
            return None
        assert self._stream is not None
        piece = self._stream.step(self._tokenizer, self._batched_ids)
        self._lookup = self._pieces if piece else None
        self._silent_ids = 0 if piece else self._silent_ids + len(self._batched_ids)
        self._batched_ids = []
        if piece and self._repeated_length:
            repeated = self._repeated_length
            self._repeated_length = max(0, repeated - len(piece))
            piece = piece[repeated:]
        return piece

    def finish(self, matched: str | int | None) -> str:
        """Return the remaining text. `matched` is the stop string or token that ended the stream."""
        if self._held_stop and self._held_stop != [matched]:
            self._ids.extend(self._held_stop)
        is_at_boundary = self._lookup is not None and not self._held_stop  # the last id ended a character
        rest = self._pending
        if not is_at_boundary:
            partial = partial_character(self._tokenizer, self._ids)  # would spoil the byte tokens before it
            rest += self._decode_tail(len(self._ids) - partial) + "\ufffd" * partial
        self._pending = ""
        if self._trim and isinstance(matched, str) and matched in rest:
            rest = rest[: rest.index(matched)]
        self._emitted.append(rest)
        return rest

    def find_stop_string(self, ids: Sequence[int]) -> str:
        """Return the stop string that the last id completed, or "".

        Like SGLang 0.5.23, this searches the text of the last ids, including special tokens.
        """
        if not self._stops:
            return ""
        longest = max(len(stop.encode()) for stop in self._stops)
        text = self._tokenizer.decode(last_ids(self._tokenizer, ids, longest + 1), skip_special_tokens=False)
        return next((stop for stop in self._stops if stop in text), "")

    def _decode_tail(self, end: int | None = None) -> str:
        """Return the text of the ids (up to `end`) that the incremental decoder has not returned yet."""
        full_text = self._tokenizer.decode(self._context + self._ids[:end], skip_special_tokens=self._skip_special)
        context_text = self._tokenizer.decode(self._context, skip_special_tokens=self._skip_special)
        return str(full_text[len(context_text) + self._decoded_length :])

    def _emit(self, text: str) -> str:
        if not self._stops:
            self._emitted.append(text)
            return text
        held_length = max((_overlap(text, stop) for stop in self._stops), default=0)
        self._pending = text[len(text) - held_length :] if held_length else ""
        emitted = text[: len(text) - held_length] if held_length else text
        self._emitted.append(emitted)
        return emitted


def _overlap(text: str, stop: str) -> int:
    """Return how many trailing characters of `text` to hold back: from a full or partial match of `stop` on."""
    start = text.find(stop)
    if start >= 0:
        return len(text) - start
    return overlap(text, stop)
