"""Lets SGLang's processor build the prompt of a chat with media, and appends a replay's ids after it (ADR 31).

Nothing here knows a model family. `manager` is the engine's `TokenizerManager`, and `generation` a `GenerateReqInput`.
"""

from __future__ import annotations

import copy
import dataclasses
import re
from importlib import import_module
from types import SimpleNamespace
from typing import Any

from infctl_engine.hooks import find_problem
from infctl_engine.protocol import MEDIA_KINDS, MediaItem, MediaPrompt, Rendered, RenderedMedia
from infctl_engine.replay import Hooks, Original

_DATA_FIELDS = tuple(f"{kind}_data" for kind in MEDIA_KINDS)
# These also go with the requests that count tokens or compute a prefix, unlike the other fields of a chat.
_PROCESSOR_FIELD = re.compile(r"image|video|audio|modalities|_patch|^mm_")


def describe(manager: Any, generation: Any, rendered: Rendered) -> None:
    """Add to a rendered chat what SGLang's chat route would give its processor, if anything."""
    if not any(getattr(generation, name) for name in _DATA_FIELDS) or manager.mm_processor is None:
        return
    is_text = not generation.input_ids
    if is_text:
        rendered.input_ids = manager.tokenizer.encode(generation.text, add_special_tokens=False)
    prompt = MediaPrompt(len(rendered.input_ids), is_text)
    if is_text and manager.tokenizer.decode(rendered.input_ids) != generation.text:
        prompt.text = generation.text
    media = rendered.media = RenderedMedia(prompt)
    for name, value in vars(generation).items():
        if name in _DATA_FIELDS:
            for url, item in map(_split_item, value or ()):
                media.urls.append(url)
                prompt.items.setdefault(name, []).append(item)
        elif value and _PROCESSOR_FIELD.search(name):
            prompt.fields[name] = value
    tokens = getattr(manager.mm_processor, "mm_tokens", None)
    for kind in MEDIA_KINDS:
        if isinstance(text := getattr(tokens, f"{kind}_token", None), str):
            media.placeholders.append(text)
        if isinstance(token := getattr(tokens, f"{kind}_token_id", None), int):
            media.placeholder_ids.append(token)


def _split_item(item: Any) -> tuple[str, MediaItem]:
    """Return an item's URL, and the rest of it."""
    if isinstance(item, str):
        return item, MediaItem()
    options = dict(item) if isinstance(item, dict) else dataclasses.asdict(item)
    return options.pop("url"), MediaItem(type(item).__name__, options)


def _join_item(url: str, item: MediaItem) -> Any:
    if not item.type:
        return url
    item_type = getattr(import_module("sglang.srt.parser.jinja_template_utils"), item.type, None)
    if item_type is None:
        return {**item.options, "url": url}
    joined = item_type(url)
    vars(joined).update(item.options)  # another version of SGLang may have rendered it
    return joined


def restore(manager: Any, generation: Any, prompt: MediaPrompt) -> None:
    """Make the request what the chat route would have made. Its ids may end within the prompt, or go on after it."""
    ids = generation.input_ids[: prompt.length]
    generation.infctl_appended = generation.input_ids[prompt.length :]
    if generation.infctl_appended and (problem := find_problem(HOOKS)):
        raise ValueError(f"an answer about media cannot be continued: {problem}")
    generation.input_ids = ids
    if prompt.is_text:
        has_text = prompt.text and len(ids) == prompt.length
        generation.text = prompt.text if has_text else manager.tokenizer.decode(ids)
        generation.input_ids = None
    for name, items in prompt.items.items():
        if urls := getattr(generation, name):
            setattr(generation, name, list(map(_join_item, urls, items)))
    vars(generation).update(prompt.fields)


async def count_tokens(manager: Any, generation: Any) -> int:
    """Return the length of the prompt after the processor. Raises whatever that raises."""

    def count(_generation: Any, _text: Any, ids: Any, _embeds: Any = None, inputs: Any = None, *_: Any) -> int:
        if release := getattr(manager, "_cancel_cuda_ipc_features", None):  # no scheduler will free this GPU memory
            release([SimpleNamespace(mm_inputs=inputs)])
        return len(ids)

    counter = copy.copy(manager)
    counter._validate_one_request = lambda *args, **kwargs: None
    counter._create_tokenized_object = count
    generation.normalize_batch_and_arguments()
    return int(await counter._tokenize_one_request(generation))


def validate_without_limit(original: Original, manager: Any, obj: Any, *args: Any, **kwargs: Any) -> Any:
    """Leave it to the scheduler to end the answer with the context.

    The gateway fits the token limit to the sum of each item's tokens, and the whole prompt can have a few more.
    """
    if hasattr(obj, "infctl_appended"):
        obj = copy.copy(obj)
        obj.sampling_params = {**obj.sampling_params, "max_new_tokens": None}
    return original(manager, obj, *args, **kwargs)


def append_ids(
    original: Original,
    manager: Any,
    obj: Any,
    input_text: Any,
    input_ids: Any,
    input_embeds: Any = None,
    mm_inputs: Any = None,
    token_type_ids: Any = None,
    *args: Any,
    **kwargs: Any,
) -> Any:
    """Append the ids that the processor has not seen, because it might divide their text into other tokens."""
    if appended := getattr(obj, "infctl_appended", None):
        if mm_inputs is not None:
            _extend_inputs(mm_inputs, len(input_ids), appended)
        if token_type_ids:
            token_type_ids = [*token_type_ids, *token_type_ids[-1:] * len(appended)]
        input_ids = [*input_ids, *appended]
    return original(manager, obj, input_text, input_ids, input_embeds, mm_inputs, token_type_ids, *args, **kwargs)


def _extend_inputs(inputs: Any, length: int, appended: list[int]) -> None:
    """Extend what the processor made for each of the prompt's tokens, as the decode steps did."""
    torch = import_module("torch")
    for name in ("input_ids", "padded_input_ids"):
        if (ids := getattr(inputs, name, None)) is not None:
            setattr(inputs, name, [*ids, *appended])
    if (positions := inputs.mrope_positions) is not None:
        start = length + int(inputs.mrope_position_delta)
        more = torch.arange(start, start + len(appended)).to(positions)
        inputs.mrope_positions = torch.cat([positions, more.expand(*positions.shape[:-1], -1)], -1)
    for name in ("token_type_ids", "visible_frame_counts"):
        if isinstance(values := getattr(inputs, name, None), torch.Tensor):
            setattr(inputs, name, torch.cat([values, values[..., -1:].repeat_interleave(len(appended), -1)], -1))


HOOKS: Hooks = {
    "managers.tokenizer_manager.TokenizerManager._validate_one_request": validate_without_limit,
    "managers.tokenizer_manager.TokenizerManager._create_tokenized_object": append_ids,
}
