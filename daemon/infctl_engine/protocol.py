"""What gateways and the plugin's routes exchange (ADR 16 and 17).

A launch keeps its plugin through an upgrade, so fields may be added here but never changed.
"""

from __future__ import annotations

import struct
import zlib
from array import array
from collections.abc import Sequence
from itertools import groupby, pairwise
from operator import itemgetter
from typing import Any, Literal

import msgspec

RENDER_PATH = "/infctl/render"
COMPLETION_PATH = "/infctl/completion"
GENERATE_PATH = "/infctl/generate"
COUNT_PATH = "/infctl/count"  # takes a generate request with media, and answers with the length of its prompt
HOOKS_PATH = "/infctl/hooks"  # says, by capability, why its hooks cannot run
MAX_BIAS = 3.4028235e38  # the largest float32; SGLang 0.5 lets a larger logit bias become infinite
OPTIONS_FIELD = "infctl"  # of a generate request, which is otherwise SGLang's own

# The types of an error frame, besides a refusal of the request.
PARSER_FAILED = "parser_failed"
PARSED_DIFFERENTLY = "parsed_differently"

# The lists of `meta_info` that grow with the output. A frame has only their new entries.
OUTPUT_LISTS = (
    "output_token_logprobs",
    "output_top_logprobs",
    "output_token_ids_logprobs",
    "output_token_sampling_mask",
    "output_token_sampling_logprobs",
)
PROMPT_PREFIX = "input_"  # of the fields of `meta_info` that only the first frame has
MAX_JOINED_STEPS = 128

MEDIA_KINDS = ("image", "video", "audio")


Delta = tuple[Literal["reasoning", "text", "call", "arguments"], str]
"""A piece of a chat's answer. `call` has the name of a new tool call, and `arguments` continues the last call."""

WireDelta = tuple[Literal["reasoning", "text", "call", "arguments", "whole"], str]
"""The last token's deltas may end with `whole`: a JSON list of deltas that replaces all others in a whole answer."""

TokenDeltas = tuple[WireDelta, ...] | None
"""What the parser returned after one token; None if it got that token together with the next."""


class MediaItem(msgspec.Struct, omit_defaults=True):
    """The name of SGLang's class for an item and its attributes besides the URL. Without a `type`, it is the URL."""

    type: str = ""
    options: dict[str, Any] = {}


class MediaPrompt(msgspec.Struct, omit_defaults=True):
    """How the first `length` input ids and the media of a request go to SGLang's processor (ADR 31).

    `is_text`: it gets their text, which is given as `text` if decoding them would yield another. `items` are by media
    field, and `fields` are the request's options for the processor.
    """

    length: int
    is_text: bool
    text: str = ""
    items: dict[str, list[MediaItem]] = {}
    fields: dict[str, Any] = {}


class RenderedMedia(msgspec.Struct):
    """`urls` are those of the prompt's items. The placeholders are what the processor takes for media of any kind."""

    prompt: MediaPrompt
    urls: list[str] = []
    placeholders: list[str] = []
    placeholder_ids: list[int] = []


class RenderRequest(msgspec.Struct):
    """`chat` is a body for SGLang's chat route. Without `parse_calls`, tool calls stay in the streamed text.

    `whole`: the client does not stream. `packed`: the ids may come back as `packed_ids`.
    """

    chat: dict[str, Any]
    parse_calls: bool = True
    whole: bool = False
    packed: bool = False


class Rendered(msgspec.Struct):
    """What SGLang's chat route would ask of its scheduler.

    `parser_state` is opaque: it lets any worker parse the answer, and is empty if there is nothing to parse.
    `reasoning_end` is the text that closes the model's reasoning. `fields` are those of `/generate` besides the prompt
    and its media. `ignored` names what SGLang does not know of the chat; None: the plugin is too old to say.
    """

    input_ids: Sequence[int]
    sampling_params: dict[str, Any]
    require_reasoning: bool = False
    parser_state: str = ""
    reasoning_end: str = ""
    media: RenderedMedia | None = None
    fields: dict[str, Any] = {}
    ignored: list[str] | None = None
    packed_ids: bytes = b""

    def pack(self) -> None:
        self.packed_ids = pack_ids(self.input_ids).tobytes()
        self.input_ids = []


class CompletionChanges(msgspec.Struct):
    """What some fields of a completion change in SGLang's request. `before` and `after` go around the prompt."""

    sampling_params: dict[str, Any] = {}
    fields: dict[str, Any] = {}
    ignored: list[str] = []
    before: str = ""
    after: str = ""


class Options(msgspec.Struct, omit_defaults=True):
    """`steps` divides a replay's carried ids for the parser, and `checksum` is that of their deltas.

    `each_token`: never parse tokens together. `always_meta`: every frame has `meta`, not only the first and the last.
    `rendered`: the chat layer chose the sampling parameters, some of which `/generate` refuses from clients.
    """

    parser_state: str = ""
    steps: list[int] = []
    checksum: int = 0
    each_token: bool = False
    always_meta: bool = False
    rendered: bool = False
    media: MediaPrompt | None = None
    packed_ids: bytes = b""  # in place of the request's `input_ids`


class WireFrame(msgspec.Struct, omit_defaults=True, gc=False):
    """The output of request `rid` after its first `at` tokens.

    With a parser, `deltas` has an entry for each of `ids`, or a single one if the output ends without a new token.
    """

    rid: str
    at: int
    ids: list[int]
    deltas: list[TokenDeltas] | None = None
    meta: dict[str, Any] | None = None
    error: dict[str, Any] | None = None


def pack_ids(ids: Sequence[int] | bytes) -> array[int]:
    """Return ids at four bytes each, little endian like all of SGLang's platforms. Raises struct.error.

    As JSON, each id costs the reader an object, and a long prompt many milliseconds.
    """
    if isinstance(ids, array):
        return ids
    return array("I", ids if isinstance(ids, bytes) else struct.pack(f"{len(ids)}I", *ids))


def streamed_deltas(deltas: Sequence[TokenDeltas]) -> list[Delta]:
    return [(kind, text) for entry in deltas if entry for kind, text in entry if kind != "whole"]


def whole_deltas(deltas: Sequence[TokenDeltas]) -> list[Delta]:
    """Return what SGLang's parsers for whole texts made of the output, or else what its streaming ones did."""
    match deltas:
        case [*_, [*_, ("whole", str(encoded))]]:
            return msgspec.json.decode(encoded, type=list[Delta])
    return streamed_deltas(deltas)


def checksum(deltas: Sequence[TokenDeltas]) -> int:
    """Return the CRC-32 of the answer so far, however it was divided."""
    runs = groupby(streamed_deltas(deltas), key=itemgetter(0))
    return zlib.crc32(msgspec.json.encode([(kind, "".join(map(itemgetter(1), run))) for kind, run in runs]))


def steps_of(deltas: Sequence[TokenDeltas], *, joined: bool = False) -> list[int]:
    """Return how many tokens the parser got at each step.

    `joined` makes a replay far cheaper: where the parser only passed on reasoning or text, many steps become one.
    """
    ends = [position for position, entry in enumerate(deltas, 1) if entry is not None]
    if joined:
        runs = [(kind, list(run)) for kind, run in groupby(ends, key=lambda end: _plain_kind(deltas[end - 1]))]
        # The first and last step of a run stay apart, because they may hold a marker.
        ends = []
        for kind, run in runs:
            ends += (run[:-2:MAX_JOINED_STEPS] + run[-2:]) if kind else run
    return [end - start for start, end in pairwise([0, *ends])]


def _plain_kind(entry: TokenDeltas) -> str:
    return entry[0][0] if entry and len(entry) == 1 and entry[0][0] in ("reasoning", "text") else ""
