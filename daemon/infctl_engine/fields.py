"""Lets SGLang's own routes translate the request fields that gateways do not know."""

from __future__ import annotations

import dataclasses
from typing import Any

from sglang.srt.entrypoints.openai.protocol import CompletionRequest

from infctl_engine.protocol import CompletionChanges

# A gateway sets these itself, from what it has checked.
_SET_BY_GATEWAY = frozenset({"rid", "text", "input_ids", "image_data", "video_data", "audio_data", "modalities",
                             "sampling_params", "stream", "require_reasoning", "return_logprob", "logprob_start_len",
                             "top_logprobs_num", "return_text_in_logprobs", "return_sampling_mask",
                             "return_prompt_token_ids"})  # fmt: skip
_PROMPT = "\0prompt\0"  # stands for each prompt of a completion


def changed_fields(generation: Any) -> dict[str, Any]:
    """Return the fields of a `GenerateReqInput` that differ from their defaults."""
    default = type(generation)()
    names = (field.name for field in dataclasses.fields(generation) if field.name not in _SET_BY_GATEWAY)
    return {name: value for name in names if (value := getattr(generation, name)) != getattr(default, name)}


def unknown_fields(request: Any, body: dict[str, Any]) -> list[str]:
    return [name for name in body if name not in type(request).model_fields]


def completion_changes(serving: Any, body: dict[str, Any]) -> CompletionChanges:
    """Compare what `OpenAIServingCompletion` makes of a prompt with and without these fields. Raises ValueError."""
    smallest = {"prompt": _PROMPT, "suffix": ""}  # a template would write a missing suffix as "None"
    request = CompletionRequest.model_validate(smallest | body)
    if refusal := serving._validate_request(request):
        raise ValueError(refusal)
    plain, _ = serving._convert_to_internal_request(CompletionRequest.model_validate(smallest))
    generation, _ = serving._convert_to_internal_request(request)
    sampling = {
        name: value for name, value in generation.sampling_params.items() if value != plain.sampling_params.get(name)
    }
    before, _, after = generation.text.partition(_PROMPT)
    ignored = unknown_fields(request, body)
    if request.suffix and generation.text == _PROMPT:  # the engine has no --completion-template
        ignored.append("suffix")
    return CompletionChanges(sampling, changed_fields(generation), ignored, before, after)
