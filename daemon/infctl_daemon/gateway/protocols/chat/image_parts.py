"""The media parts of a chat's messages. A template needs only their places, so a worker renders them as `BLANK`."""

from collections.abc import Callable, Iterable, Sequence
from itertools import count, groupby
from typing import Any

import msgspec

from infctl_daemon.gateway.errors import invalid
from infctl_engine.protocol import MEDIA_KINDS

Message = dict[str, Any]
BLANK = (  # 64 x 64 pixels
    "data:image/png;base64,"
    "iVBORw0KGgoAAAANSUhEUgAAAEAAAABAAQAAAACCEkxzAAAAD0lEQVR42mNgGAWjgHwAAAJAAAHgTR1EAAAAAElFTkSuQmCC"
)
PLURALS = {"image": "images", "video": "video", "audio": "audio"}
PART_KINDS = {name: kind for kind in MEDIA_KINDS for name in (f"{kind}_url", f"input_{kind}")}
_RESULT_ROLES = ("tool", "function")


class MediaPart(dict[str, Any]):
    """A content part that encodes as `BLANK`. `source` is the client's URL or data, which no worker gets unchecked."""

    def __init__(self, source: str, kind: str = "image", options: dict[str, Any] | None = None) -> None:
        self.source = source
        self.kind = kind
        self.options = options or {}
        super().__init__({"type": f"{kind}_url", f"{kind}_url": {**self.options, "url": BLANK}})


def read_part(part: dict[str, Any], kind: str) -> MediaPart | None:
    """Read a part whose source is a string, or an object with options for the processor. None: it has no source."""
    value = part.get(f"{kind}_url") or part.get(f"input_{kind}")
    if not isinstance(value, dict):
        value = {"url": value, "detail": part.get("detail")}
    source = value.get("url") or value.get("data")
    if not source or not isinstance(source, str):
        return None
    options = {name: option for name, option in value.items() if name not in ("url", "data", "format")}
    if options.get("detail") not in ("low", "high"):  # the default, or one of OpenAI's that SGLang refuses
        options.pop("detail", None)
    media = MediaPart(source, kind, options)
    if "modalities" in part:
        media["modalities"] = part["modalities"]
    return media


def content_of(parts: Sequence[str | dict[str, Any]]) -> str | list[dict[str, Any]]:
    """Return a message's content for these texts and media parts. One text stays a string."""
    if not parts:
        return ""
    if len(parts) == 1 and isinstance(parts[0], str):
        return parts[0]
    return [{"type": "text", "text": part} if isinstance(part, str) else part for part in parts]


def _find_media(message: Message) -> list[Any]:
    content = message.get("content")
    return [part for part in content if part["type"] in PART_KINDS] if isinstance(content, list) else []


def media_in(messages: list[Message]) -> list[MediaPart]:
    return [part for message in messages for part in _find_media(message)]


def _replace_media(message: Message, change: Callable[[Any], str | dict[str, Any]]) -> Message:
    """Return a message with another part or a text for each media part."""
    if not _find_media(message):
        return message
    parts = [change(part) if part["type"] in PART_KINDS else part for part in message["content"]]
    if any(isinstance(part, dict) and part["type"] in PART_KINDS for part in parts):
        return {**message, "content": content_of(parts)}
    texts = (part if isinstance(part, str) else part.get("text", "") for part in parts)
    return {**message, "content": "\n".join(filter(None, texts))}


def with_numbers(messages: list[Message]) -> list[Message]:
    """Give each media part a blank of its own, which `number_of` recognises."""
    numbers = count()

    def add_number(part: MediaPart) -> dict[str, Any]:
        return {**part, part["type"]: {**part.options, "url": BLANK.replace(";", f";n={next(numbers)};")}}

    return [_replace_media(message, add_number) for message in messages]


def number_of(url: str) -> int:
    return int(url.split(";")[1].removeprefix("n="))


def without_kind(messages: list[Message], kind: str, model: str) -> list[Message]:
    """Return the chat for a model that lacks this kind of media. Raises ClientError for one outside a tool result.

    An agent cannot take a result out of its history, so media in one become a note instead of an error.
    """
    lack = f"accepts no {PLURALS[kind]}"
    others = [message for message in messages if message["role"] not in _RESULT_ROLES]
    if any(part.kind == kind for part in media_in(others)):
        reason = f"the model {model} {lack}; remove those parts or choose another model"
        raise invalid(reason, "messages", code="images_not_supported")
    note = f"[omitted: this model {lack}]"
    return [_replace_media(message, lambda part: note if part.kind == kind else part) for message in messages]


def has_result_media(messages: list[Message]) -> bool:
    return any(_find_media(message) for message in messages if message["role"] in _RESULT_ROLES)


def with_media_after_results(messages: list[Message]) -> list[Message]:
    """Move the media of each run of tool results into a user message after it."""

    def make_note(part: dict[str, Any]) -> str:
        return f"[{PART_KINDS[part['type']]}: see the next user message]"

    chat: list[Message] = []
    for is_result, group in groupby(messages, lambda message: message["role"] in _RESULT_ROLES):
        run = list(group)
        if is_result and (media := media_in(run)):
            run = [_replace_media(message, make_note) for message in run]
            run.append({"role": "user", "content": media})
        chat += run
    return chat


def escaped(rendering: dict[str, Any], markers: Iterable[str]) -> dict[str, Any]:
    """Put a zero-width space into each marker that a client typed, or the engine would expect an item for it."""
    text = msgspec.json.encode(rendering)
    for marker in markers:
        broken = f"{marker[0]}\N{ZERO WIDTH SPACE}{marker[1:]}"
        text = text.replace(msgspec.json.encode(marker)[1:-1], msgspec.json.encode(broken)[1:-1])
    return msgspec.json.decode(text, type=dict[str, Any])
