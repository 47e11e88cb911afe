"""The image parts of a chat's messages. A template needs only their places, so a worker renders them as `BLANK`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import groupby
from typing import Any

import msgspec

from infctl_daemon.gateway.errors import invalid

Message = dict[str, Any]
BLANK = (  # 64 x 64 pixels
    "data:image/png;base64,"
    "iVBORw0KGgoAAAANSUhEUgAAAEAAAABAAQAAAACCEkxzAAAAD0lEQVR42mNgGAWjgHwAAAJAAAHgTR1EAAAAAElFTkSuQmCC"
)
OMITTED = "[omitted: this model accepts only text]"
_RESULT_ROLES = ("tool", "function")


class ImagePart(dict[str, Any]):
    """A content part that encodes as `BLANK`. `source` is the client's URL or data, which no worker gets unchecked."""

    def __init__(self, source: str) -> None:
        super().__init__(type="image_url", image_url={"url": BLANK})
        self.source = source


def url_of(part: dict[str, Any]) -> str | None:
    """Return the `image_url` of a part, which clients send as a string or as an object."""
    image_url = part.get("image_url")
    url = image_url.get("url") if isinstance(image_url, dict) else image_url
    return url if isinstance(url, str) and url else None


def content_of(parts: Sequence[str | dict[str, Any]]) -> str | list[dict[str, Any]]:
    """Return a message's content for these texts and image parts. One text stays a string."""
    if not parts:
        return ""
    if len(parts) == 1 and isinstance(parts[0], str):
        return parts[0]
    return [{"type": "text", "text": part} if isinstance(part, str) else part for part in parts]


def _find_images(message: Message) -> list[Any]:
    content = message.get("content")
    return [part for part in content if part["type"] == "image_url"] if isinstance(content, list) else []


def sources_in(messages: list[Message]) -> list[str]:
    return [part.source for message in messages for part in _find_images(message)]


def _with_note(message: Message, note: str) -> Message:
    if not _find_images(message):
        return message
    texts = (note if part["type"] == "image_url" else part.get("text", "") for part in message["content"])
    return {**message, "content": "\n".join(filter(None, texts))}


def without_images(messages: list[Message], model: str) -> list[Message]:
    """Return the chat for a text-only model. Raises ClientError for an image outside a tool result.

    An agent cannot take a result out of its history, so an image in one becomes a note instead of an error.
    """
    if any(_find_images(message) for message in messages if message["role"] not in _RESULT_ROLES):
        reason = f"the model {model} accepts only text; remove the images or choose a vision model"
        raise invalid(reason, "messages", code="images_not_supported")
    return [_with_note(message, OMITTED) for message in messages]


def has_result_images(messages: list[Message]) -> bool:
    return any(_find_images(message) for message in messages if message["role"] in _RESULT_ROLES)


def with_images_after_results(messages: list[Message]) -> list[Message]:
    """Move the images of each run of tool results into a user message after it."""
    chat: list[Message] = []
    for is_result, group in groupby(messages, lambda message: message["role"] in _RESULT_ROLES):
        run = list(group)
        if is_result and (images := [part for message in run for part in _find_images(message)]):
            run = [_with_note(message, "[image: see the next user message]") for message in run]
            run.append({"role": "user", "content": images})
        chat += run
    return chat


def escaped(rendering: dict[str, Any], markers: Iterable[str]) -> dict[str, Any]:
    """Put a zero-width space into each marker that a client typed, or the engine would expect an image for it."""
    text = msgspec.json.encode(rendering)
    for marker in markers:
        broken = f"{marker[0]}\N{ZERO WIDTH SPACE}{marker[1:]}"
        text = text.replace(msgspec.json.encode(marker)[1:-1], msgspec.json.encode(broken)[1:-1])
    return msgspec.json.decode(text, type=dict[str, Any])
