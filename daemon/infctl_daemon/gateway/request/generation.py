"""Generation requests before and after validation against a model, independent of the client API.

An HTTP request for several choices (n > 1, several prompts) becomes one stream per choice, each with its own failover:
an engine cannot abort or continue a single choice of a request with n > 1.
"""

import dataclasses
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from msgspec import Struct, field
from msgspec.structs import replace

from infctl.domain.parsing.output import ParserOptions
from infctl.domain.request.replay import Sampling
from infctl_daemon.gateway.errors import invalid
from infctl_daemon.gateway.request.logprobs import PROMPT_LOGPROBS_FIELD, Logprobs
from infctl_daemon.gateway.request.relayed import RELAY, RELAYED_FIELD, RelayedRequest, RelayedResponse
from infctl_daemon.gateway.request.response_options import ResponseOptions
from infctl_engine.protocol import Delta, MediaPrompt, TokenDeltas, pack_ids, streamed_deltas

MAX_N = 128  # as in OpenAI's API
MAX_STREAMS = 16_384  # the highest `maxChoices`; it bounds the work of parsing a body


class PromptImage(Struct):
    """A chat's media item: its `position` in the prompt's ids, the `tokens` that it adds there, and a hash of it."""

    position: int
    tokens: int
    key: int
    kind: str = "image"


class GenerationRequest(Struct):
    """One choice to generate. `prompt` is text or ids; `may_be_empty` allows zero new tokens.

    `images` describes the media in `extra`, if the gateway has loaded them and so can replay them. With a
    `parser_state`, the engine parses the output.
    """

    model: str
    prompt: str | Sequence[int]
    sampling: dict[str, Any]
    max_new: int | None
    extra: dict[str, Any] = field(default_factory=dict)
    limit_given: bool = True
    may_be_empty: bool = False
    images: list[PromptImage] = []
    parser_state: str = ""
    media_prompt: MediaPrompt | None = None

    def select_media(self, count: int | None = None) -> dict[str, list[str]]:
        """Return the media fields with the first `count` of `images`, or all."""
        counts = Counter(f"{item.kind}_data" for item in self.images[:count])
        return {name: self.extra[name][:number] for name, number in counts.items()}

    @property
    def media_bytes(self) -> int:
        return sum(len(url) for urls in self.select_media().values() for url in urls)

    @property
    def relayed(self) -> RelayedRequest:
        """Only a relayed request has it."""
        relayed: RelayedRequest = self.extra[RELAYED_FIELD]
        return relayed

    @property
    def image_tokens(self) -> int:
        return sum(image.tokens for image in self.images) if self.images else 0

    @property
    def prompt_tokens(self) -> int:
        """The length of a prompt of ids, with its images."""
        return len(self.prompt) + self.image_tokens


@dataclass(slots=True)
class GenerationJob:
    """A validated choice, with prompt ids and resolved limits. `text` is the prompt's text if it is echoed."""

    request: GenerationRequest
    prompt_ids: Sequence[int]  # packed
    sampling: Sampling
    stops: tuple[str, ...]
    logprobs: Logprobs | None = None
    text: str = ""
    recomputed: int = 0  # tokens recomputed after failovers
    eos_ids: Sequence[int] = ()
    cached: int = 0  # prompt tokens that its first worker had cached
    cached_details: dict[str, Any] | None = None  # the same by cache tier
    sliced: int = 0  # prompt tokens that slices have put into the cache since
    meta: dict[str, Any] | None = None  # the engine's last `meta_info`, if it finished at this gateway
    image_tokens: int = 0  # what the engine adds to `prompt_ids`; the request's estimate until the first token
    media_tokens: dict[str, int] | None = None  # the engine's counts by kind, under their names in `usage`
    deltas: list[TokenDeltas] = dataclasses.field(default_factory=list)  # by token, if the engine parses the output
    blocks: list[int] | None = None  # the prompt's block hashes, once they are known
    parsed_differently: bool = False  # by a replay, so later ones repeat the original steps exactly
    response: RelayedResponse | None = None

    def context_ids(self, output_ids: Sequence[int]) -> Sequence[int]:
        return pack_ids(self.prompt_ids) + pack_ids(output_ids)

    def record_cached(self, tokens: int, details: dict[str, Any] | None) -> None:
        """Take an engine's count of cached prompt tokens, unless the request's own slices account for it."""
        if tokens > self.sliced:
            self.cached = min(tokens, self.prompt_tokens)
            self.cached_details = details

    def deltas_between(self, start: int, end: int | None) -> list[Delta]:
        """Return what the engine parsed from these output tokens."""
        return streamed_deltas(self.deltas[start:end])

    @property
    def prompt_tokens(self) -> int:
        """The length of the prompt as the engine counts it."""
        return len(self.prompt_ids) + self.image_tokens

    @property
    def wants_prompt_logprobs(self) -> bool:
        extra = self.request.extra
        return bool(extra.get("return_logprob")) and extra.get(PROMPT_LOGPROBS_FIELD, -1) >= 0

    @property
    def relayed_route(self) -> str:
        """The route that its worker must list, or ""."""
        return self.request.relayed.route if self.sampling.task == RELAY else ""

    @property
    def adapter(self) -> str:
        """The name of the LoRA adapter, or "" for the base model."""
        name = self.request.extra.get("lora_path")
        return name if isinstance(name, str) else ""


class RequestBatch(Struct):
    """One HTTP request: `per_prompt` choices for each prompt, of which the best `keep` are returned.

    The field names of this class and of `GenerationRequest` are stored in prompt records and must not change.
    """

    answers: list[GenerationRequest]
    stream: bool
    per_prompt: int = 1
    keep: int = 1
    listed: bool = False
    token_ids: bool = False
    include_usage: bool | None = False  # None until the group's default is known
    echo: bool = False
    top_logprobs: int | None = None
    recovery: str | None = None  # see `request.options`
    parsing: ParserOptions | None = None  # None: the output is not parsed
    requested_model: str = ""  # the client's name for the model, if it is not the served one
    rids: list[str] = []  # the client's ids for the responses to its prompts, if it chose any
    returns: list[str] = []  # optional parts of the response that the client asked for
    ignored: list[str] = []  # fields that are accepted without their effect
    response: ResponseOptions | None = None  # set by the Responses API
    model_stops: list[str] = []  # stop strings that the model's format adds to the client's
    incremental: bool = False  # frames of `/generate` carry only what is new
    other: dict[str, Any] = {}  # fields of a completion that only SGLang can read, until it has

    @property
    def model(self) -> str:
        return self.answers[0].model

    @property
    def stored(self) -> bool:
        """Whether its response is kept for later requests."""
        return self.response is not None and self.response.store

    @property
    def background(self) -> bool:
        """Whether it runs without a reader."""
        return self.response is not None and self.response.background

    @property
    def numbered(self) -> bool:
        """Whether a client can resume it by the sequence number of an event."""
        return self.background and self.stream

    @property
    def response_model(self) -> str:
        """The model name in responses: as in SGLang, the one that the client sent."""
        return self.requested_model or self.model


def check_count(n: Any, name: str = "n") -> int:
    """Validate a number of choices; None means one. Raises ClientError."""
    if n is None:
        return 1
    if not isinstance(n, int) or isinstance(n, bool) or not 1 <= n <= MAX_N:
        raise invalid(f"{name} must be between 1 and {MAX_N}", name)
    return n


def check_total(prompts: int, per_prompt: int) -> None:
    """Raise ClientError if one request would need too many streams."""
    if prompts * per_prompt > MAX_STREAMS:
        raise invalid(
            f"{prompts} prompts with {per_prompt} choices each exceed the limit of {MAX_STREAMS} per request", "n"
        )


def for_prompt(value: Any, name: str, number: int, prompts: int) -> Any:
    """Return a field's value for prompt `number`: a list has one entry per prompt. Raises ClientError."""
    if not isinstance(value, list):
        return value
    if len(value) != prompts:
        raise invalid(f"{name} has {len(value)} entries for {prompts} prompts", name)
    return value[number]


def multiply(request: GenerationRequest, n: int) -> list[GenerationRequest]:
    """Return `n` choices for one prompt. Seeded ones get consecutive seeds, or they would be identical."""
    seed = request.sampling.get("sampling_seed")
    if n == 1 or type(seed) is not int:
        return [request] * n
    # seeds wrap around as signed 64-bit integers
    seeds = [number - 2**64 if seed < 2**63 <= number else number for number in range(seed, seed + n)]
    return [replace(request, sampling={**request.sampling, "sampling_seed": choice_seed}) for choice_seed in seeds]
