"""What a gateway has learnt about a model's image input. `protocols.chat.vision` finds it out."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(slots=True)
class Vision:
    """How a variant of a model takes images.

    `prompt` is a chat with one image, and `length` the engine's count for it without the image. `markers` are the texts
    that stand for media in a prompt, each with the number of times that one image adds it. `media_ids` are the tokens
    among them, and `first_id` is the one with which an image begins, if any. `tokens` caches by width and height how
    many tokens the engine adds for an image.
    """

    prompt: list[int]
    length: int
    markers: dict[str, int]
    media_ids: list[int]
    first_id: int | None
    tokens: dict[tuple[int, int], int] = field(default_factory=dict)
