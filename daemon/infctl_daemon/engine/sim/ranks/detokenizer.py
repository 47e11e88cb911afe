"""The detokenizer process: receives token ids from rank 0 and sends text to the HTTP process.

Text lags the ids while a character is incomplete and is never retracted. As in SGLang, a frozen detokenizer stalls
every stream while the load snapshot keeps advancing.
"""

from pathlib import Path
from typing import Any

from infctl_daemon.engine.sim.ipc import Pipe
from infctl_daemon.engine.sim.sampling.tokens import Vocabulary

_PARTIAL_CHAR = "\ufffd"


class Text:
    """Text of one request. Decodes a short window only: what was shown last, and what is new."""

    __slots__ = ("_ascii_texts", "_ids", "_no_trim", "_read_offset", "_skip_special", "_tokenizer", "_window_start")

    def __init__(self, tokenizer: Any, ascii_texts: dict[int, str], skip_special: bool, no_stop_trim: bool) -> None:
        self._tokenizer = tokenizer
        self._ascii_texts = ascii_texts
        self._skip_special = skip_special
        self._no_trim = no_stop_trim
        self._ids: list[int] = []
        self._window_start = 0
        self._read_offset = 0

    def push(self, new_ids: list[int], finish: dict[str, Any] | None) -> str:
        """The text that `new_ids` adds. A whole word after whole words needs no window: it is what it is."""
        if finish is None and len(new_ids) == 1 and self._read_offset == len(self._ids):
            text = self._ascii_texts.get(new_ids[0])
            if text is not None:
                self._ids += new_ids
                self._window_start = self._read_offset
                self._read_offset += 1
                return text
        trim = finish is not None and finish["type"] == "stop" and not self._no_trim
        matched = finish["matched"] if trim and finish else None
        self._ids += new_ids[:-1] if isinstance(matched, int) else new_ids
        old_text = self._decode(self._ids[self._window_start : self._read_offset])
        window_text = self._decode(self._ids[self._window_start :])
        added = window_text[len(old_text) :]
        if isinstance(matched, str):
            end = window_text.find(matched)
            return added if end < 0 else window_text[len(old_text) : end]
        if finish is None and added.endswith(_PARTIAL_CHAR):
            return ""
        self._window_start = self._read_offset
        self._read_offset = len(self._ids)
        return added

    def _decode(self, ids: list[int]) -> str:
        return str(self._tokenizer.decode(ids, skip_special_tokens=self._skip_special)) if ids else ""


def run_detokenizer(model_path: str, source: Pipe, sink: Pipe) -> None:
    """Life of the process; raises `PeerGone` when either side ends."""
    from tokenizers import Tokenizer

    tokenizer = Tokenizer.from_file(str(Path(model_path) / "tokenizer.json"))
    ascii_texts = Vocabulary(Path(model_path)).ascii_texts()
    live: dict[str, Text] = {}
    while True:
        updates = []
        for rid, new_ids, finish, base, opening, logs in source.recv():
            if opening is not None:
                live[rid] = Text(tokenizer, ascii_texts, *opening)
            text = live.get(rid)
            added = text.push(new_ids, finish) if text is not None else ""
            if finish is not None:
                live.pop(rid, None)
            updates.append((rid, new_ids, added, finish, base, logs))
        sink.send(updates)
