"""Encodes `/v1/chat/completions` responses. A choice's first frame has the role; constant parts are encoded once."""

from collections.abc import Sequence
from typing import Any

from tokenizers import Tokenizer

from infctl_daemon.gateway.protocols.openai_response import OpenAiResponseEncoder
from infctl_daemon.gateway.protocols.sse import data, encode, tail
from infctl_daemon.gateway.request.generation import GenerationJob
from infctl_daemon.gateway.request.logprobs import Logprobs
from infctl_daemon.gateway.tokenizer.byte_vocab import bytes_of

# As in SGLang, `reasoning_content` is always there: OpenAI's client has that attribute only if the key is present.
NO_TEXT: dict[str, Any] = {"reasoning_content": None}
_FIRST_DELTA = {"role": "assistant", "content": "", **NO_TEXT}


class ChatResponseEncoder(OpenAiResponseEncoder):
    ID_PREFIX = "chatcmpl-"
    OBJECT = "chat.completion"
    CHUNK_OBJECT = "chat.completion.chunk"

    def _choice_encoder(self, number: int, stream: str, job: GenerationJob) -> ChatChoiceEncoder:
        return ChatChoiceEncoder(
            self._chunk, number, self.begun_choices, token_ids=self._batch.token_ids, logprobs=self._logprobs_for(job)
        )

    @staticmethod
    def _without_text(fields: dict[str, Any], *, is_first: bool = False) -> dict[str, Any]:
        return {"delta": {**(_FIRST_DELTA if is_first else NO_TEXT), **fields}}

    def _logprobs_for(self, job: GenerationJob) -> ChatLogprobsEncoder | None:
        if self._batch.top_logprobs is None or job.logprobs is None:
            return None
        return ChatLogprobsEncoder(self._tokenizer, job.logprobs, self._batch.top_logprobs)


class ChatChoiceEncoder:
    """Encodes one choice. `begun_choices` have had their role, perhaps in a keep-alive."""

    def __init__(
        self,
        chunk: dict[str, Any],
        number: int,
        begun_choices: set[int],
        *,
        token_ids: bool,
        logprobs: ChatLogprobsEncoder | None = None,
    ) -> None:
        self._begun_choices = begun_choices
        self._chunk = chunk
        self._number = number
        self._token_ids = token_ids
        self._logprobs = logprobs
        self._plain = logprobs is None and not token_ids
        self._begun = False
        self._opening = b"data: " + encode(chunk)[:-1] + b',"choices":[{"index":%d,"delta":' % number
        self._head = self._opening + b'{"reasoning_content":null,"content":'
        self._tail = b',"logprobs":null,"finish_reason":null,"matched_stop":null}]}\n'

    def tokens(self, ids: Sequence[int], text: str, event_id: bytes, comment: str) -> bytes:
        rest = self._tail if self._plain else self._after_delta(ids)
        frame = b"".join((self._head, encode(text), b"}", rest, tail(event_id, comment)))
        return frame if self._begun else self._begin() + frame

    def _after_delta(self, ids: Sequence[int]) -> bytes:
        """Encode the fields that follow the delta in a token frame."""
        ending = self._tail
        if self._logprobs is not None:
            ending = b',"logprobs":%s,"finish_reason":null,"matched_stop":null}]}\n' % encode(self._logprobs.next(ids))
        return b',"token_ids":[' + ",".join(map(str, ids)).encode() + b"]" + ending if self._token_ids else ending

    def _begin(self) -> bytes:
        self._begun = True
        if self._number in self._begun_choices:
            return b""
        self._begun_choices.add(self._number)
        return self._opening + encode(_FIRST_DELTA) + self._tail + b"\n"

    def finish(self, reason: str, matched: str | int | None, text: str) -> bytes:
        begin = b"" if self._begun else self._begin()
        choice = {"index": self._number, "delta": {**NO_TEXT, "content": text} if text else NO_TEXT, "logprobs": None}
        return begin + data({**self._chunk, "choices": [{**choice, "finish_reason": reason, "matched_stop": matched}]})

    def choice(self, ids: Sequence[int], text: str, reason: str, matched: str | int | None) -> dict[str, Any]:
        choice: dict[str, Any] = {
            "index": self._number,
            "message": {"role": "assistant", "content": text, **NO_TEXT},
            "logprobs": self._logprobs.next(ids) if self._logprobs is not None else None,
            "finish_reason": reason,
            "matched_stop": matched,
        }
        if self._token_ids:
            choice["token_ids"] = list(ids)
        return choice

    def on_meta(self, meta: dict[str, Any]) -> None:
        """Ignore it: chats have no field for `meta_info`."""


class ChatLogprobsEncoder:
    """Builds OpenAI's chat `logprobs` object for the new tokens of each frame."""

    def __init__(self, tokenizer: Tokenizer, logprobs: Logprobs, top: int) -> None:
        self._tokenizer = tokenizer
        self._stream_logprobs = logprobs
        self._top = top
        self._count = 0

    def next(self, ids: Sequence[int]) -> dict[str, Any]:
        content = []
        for number, token in enumerate(ids, self._count):
            logprob, alternatives = self._stream_logprobs.at(number)
            top = [self._describe_token(alternative[1], alternative[0]) for alternative in alternatives[: self._top]]
            content.append({**self._describe_token(token, logprob), "top_logprobs": top})
        self._count += len(ids)
        return {"content": content, "refusal": None}

    def _describe_token(self, token: int, logprob: float | None) -> dict[str, Any]:
        raw = bytes_of(self._tokenizer)[token]
        return {"token": raw.decode(errors="replace"), "logprob": logprob, "bytes": list(raw)}
