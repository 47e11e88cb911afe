"""Encodes `/v1/completions` responses. The constant parts of a frame are encoded once."""

from collections.abc import Sequence
from typing import Any

from tokenizers import Tokenizer

from infctl_daemon.gateway.protocols.openai_response import OpenAiResponseEncoder
from infctl_daemon.gateway.protocols.sse import data, encode, tail
from infctl_daemon.gateway.request.generation import GenerationJob, RequestBatch
from infctl_daemon.gateway.request.logprobs import Logprobs
from infctl_daemon.gateway.tokenizer.byte_vocab import bytes_of
from infctl_daemon.gateway.tokenizer.detokenizer import Detokenizer


class CompletionResponseEncoder(OpenAiResponseEncoder):
    ID_PREFIX = "cmpl-"
    OBJECT = CHUNK_OBJECT = "text_completion"

    def _choice_encoder(self, number: int, stream: str, job: GenerationJob) -> CompletionChoiceEncoder:
        batch = self._batch
        return CompletionChoiceEncoder(
            self._chunk,
            number,
            prompt_ids=list(job.prompt_ids) if batch.token_ids else None,
            echo_text=job.text if batch.echo else "",
            logprobs=_Logprobs(self._tokenizer, job, batch) if batch.top_logprobs is not None else None,
        )

    @staticmethod
    def _without_text(fields: dict[str, Any], *, is_first: bool = False) -> dict[str, Any]:
        return {"text": "", **fields}


class CompletionChoiceEncoder:
    """Encodes one choice. `echo_text` is the prompt's text if `echo` is set, `prompt_ids` its ids if ids are wanted."""

    def __init__(
        self,
        base: dict[str, Any],
        number: int,
        *,
        prompt_ids: list[int] | None,
        echo_text: str = "",
        logprobs: _Logprobs | None = None,
    ) -> None:
        self._base = base
        self._number = number
        self._token_ids = prompt_ids is not None
        self._prompt_ids = prompt_ids  # until the first frame
        self._echo_text = echo_text
        self._logprobs = logprobs
        self._head = b"data: " + encode(base)[:-1] + b',"choices":[{"index":%d,"text":' % number
        self._tail = b',"logprobs":null,"finish_reason":null,"matched_stop":null}]}\n'

    def tokens(self, ids: Sequence[int], text: str, event_id: bytes, comment: str) -> bytes:
        ending = self._tail
        if self._logprobs is not None:
            ending = b',"logprobs":%s,"finish_reason":null,"matched_stop":null}]}\n' % encode(self._logprobs.next(ids))
        if self._echo_text:
            text = self._echo_text + text
            self._echo_text = ""
        id_fields = b',"token_ids":[' + ",".join(map(str, ids)).encode() + b"]" if self._token_ids else b""
        if self._prompt_ids:
            id_fields = id_fields + b',"prompt_token_ids":' + encode(self._prompt_ids)
            self._prompt_ids = None
        return b"".join((self._head, encode(text), id_fields, ending, tail(event_id, comment)))

    def finish(self, reason: str, matched: str | int | None, text: str) -> bytes:
        logprobs = self._logprobs.next(()) if self._logprobs is not None and self._echo_text else None
        choice = {"index": self._number, "text": self._echo_text + text, "logprobs": logprobs}
        return data({**self._base, "choices": [{**choice, "finish_reason": reason, "matched_stop": matched}]})

    def choice(self, ids: Sequence[int], text: str, reason: str, matched: str | int | None) -> dict[str, Any]:
        choice: dict[str, Any] = {
            "index": self._number,
            "text": self._echo_text + text,
            "logprobs": self._logprobs.next(ids) if self._logprobs is not None else None,
            "finish_reason": reason,
            "matched_stop": matched,
        }
        if self._token_ids:
            choice |= {"token_ids": list(ids), "prompt_token_ids": self._prompt_ids}
        return choice

    def on_meta(self, meta: dict[str, Any]) -> None:
        """Ignore it: completions have no field for `meta_info`."""


class _Logprobs:
    """Builds OpenAI's `logprobs` object for each frame. With `echo`, the first one includes the prompt."""

    def __init__(self, tokenizer: Tokenizer, job: GenerationJob, batch: RequestBatch) -> None:
        assert job.logprobs is not None
        self._tokenizer = tokenizer
        self._stream_logprobs: Logprobs = job.logprobs
        self._top = batch.top_logprobs or 0
        self._prompt: Sequence[int] = job.prompt_ids if batch.echo else ()
        self._echo_length = len(job.text) if batch.echo else 0
        self._count = 0

    def next(self, ids: Sequence[int]) -> dict[str, list[Any]]:
        lists: dict[str, list[Any]] = {"tokens": [], "token_logprobs": [], "top_logprobs": [], "text_offset": []}
        if self._prompt:
            prompt = self._prompt
            self._prompt = ()
            for number, (token, offset) in enumerate(zip(prompt, offsets_of(self._tokenizer, prompt), strict=True)):
                self._add(lists, token, offset, *self._stream_logprobs.at_prompt(number))
        for number, token in enumerate(ids, self._count):
            self._add(
                lists,
                token,
                self._echo_length + self._stream_logprobs.offsets[number],
                *self._stream_logprobs.at(number),
            )
        self._count += len(ids)
        return lists

    def _add(
        self, lists: dict[str, list[Any]], token: int, offset: int, logprob: float | None, alternatives: list[Any]
    ) -> None:
        text = self._token_text(token)
        lists["tokens"].append(text)
        lists["token_logprobs"].append(logprob)
        lists["text_offset"].append(offset)
        top: dict[str, Any] | None = None
        if self._top and logprob is not None:
            top = {}
            for alternative in alternatives:
                # keep the likelier of two with equal text
                top.setdefault(self._token_text(alternative[1]), alternative[0])
            top.setdefault(text, logprob)
        lists["top_logprobs"].append(top)

    def _token_text(self, token: int) -> str:
        """Return a token's text. As in SGLang, part of a character is shown as Latin-1, so that no byte is lost."""
        raw = bytes_of(self._tokenizer)[token]
        try:
            return raw.decode()
        except UnicodeDecodeError:
            return raw.decode("latin-1")


def offsets_of(tokenizer: Tokenizer, ids: Sequence[int]) -> list[int]:
    """Return the character offset of each token in the text of `ids`."""
    return Detokenizer(tokenizer, ()).feed_each(ids)[1]
