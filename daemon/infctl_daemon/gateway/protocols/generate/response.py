"""Encodes `/generate` responses: frames in SGLang's format, whose id is the stream's or the client's rid."""

from collections.abc import Sequence
from typing import Any, Final

import msgspec

from infctl_daemon.gateway.protocols.meta_info import finish_reason, meta_info
from infctl_daemon.gateway.protocols.sse import DONE, ResponseEncoder, data, encode, tail
from infctl_daemon.gateway.protocols.usage import Usage
from infctl_daemon.gateway.request.generation import GenerationJob, RequestBatch

read_ids: Final = msgspec.json.Decoder(list[int]).decode
read_text: Final = msgspec.json.Decoder(str).decode
# The token count is the last field of `meta_info`.
_FRAME: Final = b'data: {"text":"%b","output_ids":[%b],"meta_info":%b%d}}\n%b'


class GenerateResponseEncoder(ResponseEncoder):
    """Encodes one response: a single output, or a list where the engine would return a list."""

    shows_abort = True

    def __init__(self, batch: RequestBatch, revision: str) -> None:
        self._batch = batch
        self._revision = revision

    def choice_encoder(self, number: int, stream: str, job: GenerationJob) -> GenerateChoiceEncoder:
        batch = self._batch
        name = batch.rids[number // batch.per_prompt] if batch.rids else stream
        outer: dict[str, Any] = {"index": number} if batch.listed else {}
        if "prompt_token_ids" in batch.returns:
            outer["prompt_token_ids"] = list(job.prompt_ids)
        encoder_type = IncrementalChoiceEncoder if batch.incremental else GenerateChoiceEncoder
        return encoder_type(name, job, self._revision, outer)

    def final_frames(self, usage: Usage) -> bytes:
        return DONE

    def body(self, choices: list[dict[str, Any]], usage: Usage) -> Any:
        return choices if self._batch.listed else choices[0]


class GenerateChoiceEncoder:
    """Encodes one output. `name` is its id, and `outer` holds the fields that follow `meta_info`.

    Each frame repeats the whole output. The text and ids so far are cached in encoded form, so apart from copying them
    a token costs the same at any length.
    """

    __slots__ = (
        "_count",
        "_encoded_ids",
        "_encoded_text",
        "_engine_meta",
        "_head",
        "_job",
        "_name",
        "_outer",
        "_revision",
    )

    def __init__(self, name: str, job: GenerationJob, revision: str, outer: dict[str, Any]) -> None:
        self._name = name
        self._job = job
        self._revision = revision
        self._outer = outer
        self._count = 0
        self._engine_meta: dict[str, Any] = {}
        self._encoded_text = bytearray()  # the text so far, JSON-escaped
        self._encoded_ids = bytearray()
        self._head = b""  # `meta_info` up to the token count, if that is constant

    def tokens(self, ids: Sequence[int], text: str, event_id: bytes, comment: str) -> bytes:
        self._encoded_text += encode(text)[1:-1]
        for token in ids:
            self._encoded_ids += b",%d" % token if self._count else b"%d" % token
            self._count += 1
        if not self._head:
            if self._outer or self._engine_meta or self._job.logprobs is not None:
                body = self._body(self._all_ids(), self._all_text(), None)
                return b"data: %b\n%b" % (encode(body), tail(event_id, comment))
            meta = meta_info(self._job, {}, self._name, self._revision, 0, None)  # now it has the cached tokens
            self._head = encode(meta).removesuffix(b"0}")
        return _FRAME % (self._encoded_text, self._encoded_ids, self._head, self._count, tail(event_id, comment))

    def _all_ids(self) -> list[int]:
        return read_ids(b"[%s]" % self._encoded_ids)

    def _all_text(self) -> str:
        return read_text(b'"%s"' % self._encoded_text)

    def finish(self, reason: str, matched: str | int | None, text: str) -> bytes:
        return data(self.choice(self._all_ids(), self._all_text() + text, reason, matched))

    def choice(self, ids: Sequence[int], text: str, reason: str, matched: str | int | None) -> dict[str, Any]:
        return self._body(ids, text, finish_reason(self._job, ids, reason, matched))

    def on_meta(self, meta: dict[str, Any]) -> None:
        self._engine_meta = meta
        self._head = b""

    def _body(self, ids: Sequence[int], text: str, finish: dict[str, Any] | None, start: int = 0) -> dict[str, Any]:
        """`ids` begin at token `start` of the output."""
        engine = (finish and self._job.meta) or self._engine_meta
        meta = meta_info(self._job, engine, self._name, self._revision, start + len(ids), finish, start)
        return {"text": text, "output_ids": ids, "meta_info": meta, **self._outer}


class IncrementalChoiceEncoder(GenerateChoiceEncoder):
    """Each frame has only the new text, ids and log probabilities, as with `--incremental-streaming-output`."""

    def __init__(self, name: str, job: GenerationJob, revision: str, outer: dict[str, Any]) -> None:
        super().__init__(name, job, revision, outer)
        self._ids: list[int] = []

    def tokens(self, ids: Sequence[int], text: str, event_id: bytes, comment: str) -> bytes:
        body = self._body(ids, text, None, len(self._ids))
        self._ids += ids
        return b"data: %b\n%b" % (encode(body), tail(event_id, comment))

    def finish(self, reason: str, matched: str | int | None, text: str) -> bytes:
        return data(self._body([], text, finish_reason(self._job, self._ids, reason, matched), len(self._ids)))
