"""What chat and completion responses share: the envelope, usage, and the output of SGLang's `return_*` fields."""

from abc import abstractmethod
from collections.abc import Awaitable, Sequence
from typing import Any, ClassVar, cast

from tokenizers import Tokenizer

from infctl_daemon.gateway.protocols.meta_info import finish_reason, meta_info, weight_versions
from infctl_daemon.gateway.protocols.sse import (
    DONE,
    ChoiceEncoder,
    Opening,
    ParsingChoiceEncoder,
    ResponseEncoder,
    data,
    encode,
)
from infctl_daemon.gateway.protocols.usage import Usage
from infctl_daemon.gateway.request.generation import GenerationJob, RequestBatch

_SPECULATION = {
    **dict.fromkeys(("spec_accept_rate", "spec_accept_length", "spec_cap_length", "spec_block_accept_length"), 0.0),
    **dict.fromkeys(("spec_num_correct_drafts", "spec_num_proposed_drafts", "spec_verify_ct"), 0),
    **dict.fromkeys(("spec_correct_drafts_histogram", "spec_cap_lens_histogram"), ()),
}


class OpenAiResponseEncoder(ResponseEncoder):
    """Encodes one response. `created` is in epoch seconds."""

    ID_PREFIX: ClassVar[str]
    OBJECT: ClassVar[str]
    CHUNK_OBJECT: ClassVar[str]
    shows_abort = True

    def __init__(
        self, batch: RequestBatch, created: int, tokenizer: Tokenizer, stream: str, revision: str = ""
    ) -> None:
        self._chunk = self.make_chunk(batch.rids[0] if batch.rids else "", stream, created, batch.response_model)
        self._id = self._chunk["id"]
        self.begun_choices: set[int] = set()  # clients would join two roles of a chat's choice
        self._batch = batch
        self._tokenizer = tokenizer
        self._revision = revision
        self._extended: list[ExtendedChoiceEncoder] = []

    @abstractmethod
    def _choice_encoder(self, number: int, stream: str, job: GenerationJob) -> ChoiceEncoder: ...

    @staticmethod
    @abstractmethod
    def _without_text(fields: dict[str, Any], *, is_first: bool = False) -> dict[str, Any]:
        """Return the content of a streamed choice that has only these `fields`."""

    @classmethod
    def make_chunk(cls, rid: str, stream: str, created: int, model: str) -> dict[str, Any]:
        return {"id": rid or cls.ID_PREFIX + stream, "object": cls.CHUNK_OBJECT, "created": created, "model": model}

    @classmethod
    def _empty_frame(cls, chunk: dict[str, Any], number: int, *, is_first: bool) -> bytes:
        """Build a chunk without text. It has a choice, because many programs read `choices[0]` of every chunk."""
        choice = {"index": number, **cls._without_text({}, is_first=is_first), "logprobs": None}
        return data(chunk | {"choices": [choice | {"finish_reason": None, "matched_stop": None}]})

    @classmethod
    def early_keep_alive(cls, opening: Opening, is_first: bool) -> bytes:
        if opening.asks_for_ids:
            return b""
        chunk = cls.make_chunk(opening.rid, opening.request_id, opening.created, opening.model)
        if opening.has_usage:
            chunk["usage"] = Usage.of(0, 0)
        return cls._empty_frame(chunk, 0, is_first=is_first)

    def keep_alive(self, number: int, *, asks_for_ids: bool) -> bytes:
        if asks_for_ids:
            return b""  # after any chunk, infctl's SDK would not send a failed request again
        is_first = number not in self.begun_choices
        self.begun_choices.add(number)
        frame = self._empty_frame(self._chunk, number, is_first=is_first)
        return self._extended[number].with_usage(frame) if self._extended else frame

    def skip_start(self) -> None:
        self.begun_choices.add(0)

    def replace(self, earlier: ResponseEncoder) -> None:
        assert isinstance(earlier, OpenAiResponseEncoder)
        self.begun_choices = earlier.begun_choices

    def choice_encoder(self, number: int, stream: str, job: GenerationJob) -> ChoiceEncoder:
        encoder = self._choice_encoder(number, stream, job)
        if self._batch.returns:
            encoder = ExtendedChoiceEncoder(encoder, job, self._batch.returns, self._id, self._revision)
            self._extended.append(encoder)
        return encoder

    def final_frames(self, usage: Usage) -> bytes:
        frames: list[dict[str, Any]] = [
            {"choices": [{"index": number, **self._without_text(states), "finish_reason": None}]}
            for number, choice in enumerate(self._extended)
            if (states := choice.hidden_states())
        ]
        if sglext := self._sglext():
            frames.append({"choices": [], **sglext})
        if self._batch.include_usage:
            frames.append({"choices": [], "usage": usage})
        return b"".join([data(self._chunk | frame) for frame in frames]) + DONE

    def body(self, choices: list[dict[str, Any]], usage: Usage) -> dict[str, Any]:
        metadata = {"weight_version": self._revision}
        if len(self._batch.answers) == 1:
            metadata = weight_versions(self._revision, usage.completion_tokens)
        fields = {"object": self.OBJECT, "choices": choices, "usage": usage, "metadata": metadata}
        return self._chunk | fields | self._sglext()

    def _sglext(self) -> dict[str, Any]:
        """Return the `sglext` field, or nothing. As in SGLang, most of it describes the first choice."""
        if not self._extended:
            return {}
        first_job = self._extended[0].job
        metas = [choice.job.meta or {} for choice in self._extended]
        speculation = [
            {name: meta.get(name) or default for name, default in _SPECULATION.items()}
            for meta in metas
            if not meta.keys().isdisjoint(_SPECULATION)
        ]
        available = {
            "routed_experts": metas[0].get("routed_experts"),
            "cached_tokens_details": first_job.cached_details,
            "spec_tokens_details": speculation[0] if speculation and self._batch.keep == 1 else speculation,
            "input_ids": list(first_job.prompt_ids) if "input_ids" in self._batch.returns else None,
            "output_ids": [choice.ids for choice in self._extended],
        }
        sglext = {name: value for name, value in available.items() if value and name in self._batch.returns}
        return {"sglext": sglext} if sglext else {}


class ExtendedChoiceEncoder:
    """Adds what `returns` names to the output of another encoder. Other requests do not pay for it."""

    def __init__(
        self, inner: ChoiceEncoder, job: GenerationJob, returns: Sequence[str], name: str, revision: str
    ) -> None:
        self._inner = inner
        self._returns = returns
        self._name = name
        self._revision = revision
        self._engine_meta: dict[str, Any] = {}
        self.job = job
        self.ids: list[int] = []

    @property
    def reasoning_tokens(self) -> int:
        return getattr(self._inner, "reasoning_tokens", 0)

    def close(self, ids: Sequence[int], text: str, *, is_cut: bool) -> Awaitable[None] | None:
        return cast("ParsingChoiceEncoder", self._inner).close(ids, text, is_cut=is_cut)

    def on_meta(self, meta: dict[str, Any]) -> None:
        self._engine_meta = meta  # for an abort, which leaves the job without a last one

    def tokens(self, ids: Sequence[int], text: str, event_id: bytes, comment: str) -> bytes:
        self.ids += ids
        return self.with_usage(self._inner.tokens(ids, text, event_id, comment))

    def finish(self, reason: str, matched: str | int | None, text: str) -> bytes:
        return self.with_usage(self._inner.finish(reason, matched, text))

    def with_usage(self, frames: bytes) -> bytes:
        if "continuous_usage" not in self._returns:
            return frames
        usage = Usage.of(self.job.prompt_tokens, len(self.ids), self.job.cached, self.reasoning_tokens)
        return frames.replace(b"}]}\n", b'}],"usage":%b}\n' % encode(usage))  # JSON has no raw line breaks

    def choice(self, ids: Sequence[int], text: str, reason: str, matched: str | int | None) -> dict[str, Any]:
        self.ids = list(ids)
        job = self.job
        finish = finish_reason(job, ids, reason, matched)
        available = {
            "prompt_token_ids": list(job.prompt_ids),
            "response_token_ids": self.ids,
            "meta_info": meta_info(job, job.meta or self._engine_meta, self._name, self._revision, len(ids), finish),
        }
        extras = {name: value for name, value in available.items() if name in self._returns}
        return self._inner.choice(ids, text, reason, matched) | extras | self.hidden_states()

    def hidden_states(self) -> dict[str, Any]:
        """Return the `hidden_states` field, those of the last token, or nothing."""
        states = (self.job.meta or {}).get("hidden_states")
        if not states or "hidden_states" not in self._returns:
            return {}
        return {"hidden_states": (states if len(states) > 1 else states[0])[-1]}  # the first entry lists the prompt's
