"""Text from ids, in the gateway, so that a character or a stop string split by a migration stays whole.

The stream of text never shows half a character, nor the beginning of what may become a stop string. Stop strings
and stop tokens are cut off, as the engine does unless `no_stop_trim` was asked for.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import Final

from tokenizers import Tokenizer
from tokenizers.decoders import DecodeStream

from infctl.domain.tool_calls import overlap
from infctl_daemon.gateway.pieces import Pieces, pieces_of

CONTEXT: Final = 6  # prompt ids that decide whether a leading space belongs to the first token
MANY: Final = 32  # first ids at once from which on they are decoded together
SPLIT: Final = 4  # a character has at most so many ids


class Detokenizer:
    """Feeds on committed ids.

    `ends` are ids that stop the answer and whose own text is not to be shown.
    """

    __slots__ = ("_behind", "_context", "_end", "_ends", "_ids", "_late", "_pending", "_pieces", "_raw", "_ready",
                 "_shown", "_silent", "_skip", "_stops", "_stream", "_surplus", "_tokenizer", "_trim")  # fmt: skip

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
        self._context = list(prompt_ids[-CONTEXT:])
        self._skip = skip_special_tokens
        self._stream: DecodeStream | None = None
        self._pieces = None if ends else pieces_of(tokenizer, skip_special_tokens)
        self._ready: Pieces | None = None  # the last id ended a character: the text of the next one is its own
        if self._pieces is not None and prompt_ids and self._pieces[prompt_ids[-1]]:
            self._ready = self._pieces
        self._behind = True  # the stream has not seen the last ids
        self._stops = tuple(filter(None, stops))
        self._trim = not no_stop_trim
        self._ends = ends
        self._end: list[int] = []
        self._ids: list[int] = []
        self._raw = 0  # characters that the decoder has given so far
        self._silent = 0  # ids since the decoder last gave text
        self._late: list[int] = []  # it decodes all of those again at each step: after many it is asked less often
        self._surplus = 0  # characters that it will give of what came before its beginning
        self._pending = ""
        self._shown: list[str] = []

    @property
    def plain(self) -> bool:
        """Nothing is kept back of the text, and nothing cut off."""
        return not self._stops and not self._ends

    @property
    def text(self) -> str:
        """Everything that may be shown so far."""
        if len(self._shown) > 1:
            self._shown = ["".join(self._shown)]
        return self._shown[0] if self._shown else ""

    def again(self, ids: Sequence[int]) -> str:
        """What was showable after `ids`, the first ones of this answer."""
        fresh = Detokenizer(
            self._tokenizer, self._context, stops=self._stops, skip_special_tokens=self._skip, ends=self._ends
        )
        return fresh.feed(ids)

    def feed(self, ids: Sequence[int]) -> str:
        """The text that the new ids make showable."""
        if (pieces := self._ready) is not None and len(ids) == 1 and (piece := pieces[ids[0]]) is not None:
            self._ids.append(ids[0])
            self._raw += len(piece)
            self._behind = True
            return self._show(self._pending + piece) if piece else ""
        if len(ids) > MANY and not self._ids:
            self._ready = None  # one decoding for all of them is cheaper still
        elif self._pieces is not None and len(ids) > 1:
            return self._feed_joined(ids)
        if self._ends:
            ids = self._but_the_end(ids)
        self._ids.extend(ids)
        fresh = self._decode(ids)
        if not fresh:
            return ""
        self._raw += len(fresh)
        return self._show(self._pending + fresh)

    def _feed_joined(self, ids: Sequence[int]) -> str:
        """From the first end of a character to the last token that is whole, bytes are joined; the ids before and
        behind go one by one.
        """
        shown, begin, end = "", 0, len(ids)
        while begin < end and self._ready is None and self._pieces is not None:
            shown += self.feed((ids[begin],))
            begin += 1
        if (pieces := self._ready) is None:
            return shown + self.feed(ids[begin:]) if begin < end else shown
        while end > begin and not pieces[ids[end - 1]]:
            end -= 1
        if whole := ids[begin:end]:
            text = b"".join(map(pieces.raw.__getitem__, whole)).decode(errors="replace")
            self._ids += whole
            self._raw += len(text)
            self._behind = True
            shown += self._show(self._pending + text)
        return shown + "".join([self.feed((token,)) for token in ids[end:]])

    def _but_the_end(self, ids: Sequence[int]) -> Sequence[int]:
        """Keep an id back that may be the last."""
        ids, self._end = [*self._end, *ids], []
        if ids and ids[-1] in self._ends:
            self._end = [ids.pop()]
        return ids

    def feed_each(self, ids: Sequence[int]) -> tuple[str, list[int]]:
        """As `feed`; with it how many characters of the whole text come before each of the ids."""
        shown: list[str] = []
        offsets: list[int] = []
        for token in ids:
            offsets.append(self._raw)
            shown.append(self.feed((token,)))
        return "".join(shown), offsets

    def _decode(self, ids: Sequence[int]) -> str:
        if self._behind:
            self._begin_after(len(self._ids) - len(ids))
        if self._stream is not None:
            try:
                if len(ids) == 1:
                    return self._step(ids[0]) or ""
                # only the first ones: later on all that came before would be decoded again
                if len(ids) > MANY and len(ids) == len(self._ids) and (end := self._character_end()):
                    return self._jump(end)
                return "".join([piece for token in ids if (piece := self._step(token))])
            except Exception:  # the library raises bare Exception when a prefix decodes differently later on
                self._stream = None
                self._ready = self._pieces = None
        tail = self._tail()
        return "" if tail.endswith("\ufffd") else tail

    def _character_end(self) -> int:
        """How many of the ids make whole characters; 0 where the last ones do not say."""
        for end in range(len(self._ids), len(self._ids) - SPLIT, -1):
            near = self._ids[max(0, end - 2 * SPLIT) : end]
            if not self._tokenizer.decode(near, skip_special_tokens=self._skip).endswith("\ufffd"):
                return end
        return 0

    def _jump(self, end: int) -> str:
        """All text through id number `end` at the price of one decoding, and what the few ids after it add."""
        text = self._tail(end)
        self._begin_after(end)
        return text + "".join([piece for token in self._ids[end:] if (piece := self._step(token))])

    def _begin_after(self, end: int) -> None:
        """Let the stream go on behind id number `end`."""
        before = [*self._context, *self._ids[max(0, end - CONTEXT) : end]][-CONTEXT:]
        text = self._tokenizer.decode(before, skip_special_tokens=self._skip)
        self._silent, self._late, self._behind, self._surplus = 0, [], False, 0
        if text.endswith("\ufffd"):  # the library cannot begin behind that: it says all of it with the next character
            before, self._late, self._surplus = [], before, len(text)
        self._stream = DecodeStream(ids=before, skip_special_tokens=self._skip)

    def _step(self, token: int) -> str | None:
        self._late.append(token)
        if len(self._late) * 8 < self._silent - 64:
            return None
        assert self._stream is not None
        piece = self._stream.step(self._tokenizer, self._late)
        self._ready = self._pieces if piece else None
        self._silent = 0 if piece else self._silent + len(self._late)
        self._late = []
        if piece and self._surplus:
            piece, self._surplus = piece[self._surplus :], max(0, self._surplus - len(piece))
        return piece

    def finish(self, matched: str | int | None) -> str:
        """The rest of the text at the end of the stream. `matched` is the stop string or token that ended it."""
        if self._end and self._end != [matched]:
            self._ids.extend(self._end)
        whole = self._ready is not None and not self._end  # the last id ended a character
        rest = self._pending + ("" if whole else self._tail())
        self._pending = ""
        if self._trim and isinstance(matched, str) and matched in rest:
            rest = rest[: rest.index(matched)]
        self._shown.append(rest)
        return rest

    def stopped(self, ids: Sequence[int]) -> str:
        """The stop string that the last one of `ids` completed; "" for none. Looked for as the engine does: in the
        text of the last ids, special ones too (SGLang 0.5.23).
        """
        if not self._stops:
            return ""
        longest = max(len(stop.encode()) for stop in self._stops)
        text = self._tokenizer.decode(ids[-longest - 1 :], skip_special_tokens=False)
        return next((stop for stop in self._stops if stop in text), "")

    def _tail(self, end: int | None = None) -> str:
        """What the incremental decoder has not given yet of the ids (through number `end`)."""
        whole = self._tokenizer.decode(self._context + self._ids[:end], skip_special_tokens=self._skip)
        before = self._tokenizer.decode(self._context, skip_special_tokens=self._skip)
        return str(whole[len(before) + self._raw :])

    def _show(self, text: str) -> str:
        if not self._stops:
            self._shown.append(text)
            return text
        keep = max((_overlap(text, stop) for stop in self._stops), default=0)
        self._pending = text[len(text) - keep :] if keep else ""
        shown = text[: len(text) - keep] if keep else text
        self._shown.append(shown)
        return shown


def _overlap(text: str, stop: str) -> int:
    """How many characters at the end of `text` begin (or are) the stop string; all from its start if it is inside."""
    inside = text.find(stop)
    if inside >= 0:
        return len(text) - inside
    return overlap(text, stop)
