"""What a request of the Responses API needs beyond its chat, here or at a gateway that takes it over."""

from typing import Any

from msgspec import Struct

Item = dict[str, Any]  # an input or output item


class ResponseOptions(Struct, kw_only=True):
    """The field names are stored in prompt records and must not change.

    `echo` holds the request's fields that the response repeats. `history` is the whole conversation before the output,
    if the response is stored. `calls` maps a function's name in the prompt to the `type`, `name` and `namespace` of its
    call items. `summary` and `encrypted` add those forms of the reasoning. `size` is that of the conversation and
    `echo` as JSON.
    """

    store: bool
    background: bool
    echo: dict[str, Any]
    history: list[Item]
    calls: dict[str, dict[str, str]]
    summary: bool
    encrypted: bool
    size: int
