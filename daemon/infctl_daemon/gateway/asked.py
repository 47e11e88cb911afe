"""What a client asked for, before and after it is known to fit a model. One HTTP request holds one or more of them.

A request for several answers (n > 1, several prompts) becomes as many streams, each of which survives on its own:
an engine that is asked for n answers under one id can neither be aborted nor be continued for one of them.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from msgspec import Struct, field
from msgspec.structs import replace

from infctl.domain.answer_text import Parsing
from infctl.domain.replay import Sampling
from infctl_daemon.gateway.errors import invalid
from infctl_daemon.gateway.logprobs import Logprobs

MAX_N = 128  # of OpenAI's API
MAX_STREAMS = 256  # two hex digits tell the streams of one request apart


class Asked(Struct):
    """One answer to be generated. `prompt` is text or ids; `may_be_empty`: no new token is a legal wish, too."""

    model: str
    prompt: str | list[int]
    sampling: dict[str, Any]
    max_new: int | None
    extra: dict[str, Any] = field(default_factory=dict)
    limit_given: bool = True
    may_be_empty: bool = False


@dataclass(slots=True)
class Job:
    """One answer that fits a model: prompt ids and resolved limits. `text` is the prompt's text where it is shown."""

    asked: Asked
    prompt_ids: list[int]
    sampling: Sampling
    stops: tuple[str, ...]
    logprobs: Logprobs | None = None
    text: str = ""
    recomputed: int = 0  # tokens that were computed again after a worker was lost
    tokenizer_path: str = ""  # on the worker that it ran on last; see `Revisions`

    @property
    def adapter(self) -> str:
        """The LoRA adapter that answers, by name; "": the model itself."""
        name = self.asked.extra.get("lora_path")
        return name if isinstance(name, str) else ""


class Bundle(Struct):
    """One client's request: `answers` = prompts x `per_prompt`, of which the best `keep` for each prompt are given."""

    answers: list[Asked]
    stream: bool
    per_prompt: int = 1
    keep: int = 1
    listed: bool = False
    token_ids: bool = False
    include_usage: bool = False
    echo: bool = False
    top_logprobs: int | None = None
    recovery: str | None = None  # the body's own wish (`wishes`)
    parsing: Parsing | None = None  # None: the text is the answer as it is

    @property
    def model(self) -> str:
        return self.answers[0].model


def check_count(n: Any, name: str = "n") -> int:
    """How many answers were asked for; None means one. Raises ClientError."""
    if n is None:
        return 1
    if not isinstance(n, int) or isinstance(n, bool) or not 1 <= n <= MAX_N:
        raise invalid(f"{name} must be between 1 and {MAX_N}", name)
    return n


def check_total(prompts: int, each: int) -> None:
    """Raises ClientError when one request would need too many streams."""
    if prompts * each > MAX_STREAMS:
        raise invalid(f"{prompts} prompts with {each} answers each are more than {MAX_STREAMS} in a request", "n")


def multiply(asked: Asked, n: int) -> list[Asked]:
    """Return `n` answers to one prompt. Seeded ones get consecutive seeds, or they would all be the same."""
    seed = asked.sampling.get("sampling_seed")
    if n == 1 or type(seed) is not int:
        return [asked] * n
    return [replace(asked, sampling={**asked.sampling, "sampling_seed": seed + number}) for number in range(n)]
