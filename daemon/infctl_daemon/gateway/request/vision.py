"""What a gateway has learnt about a model's media input. `protocols.chat.vision` finds it out."""

from dataclasses import dataclass, field

from infctl_engine.protocol import MediaPrompt


@dataclass(slots=True)
class MediaInput:
    """How a variant of a model takes one kind of media.

    `ids` are those of a chat with one item, and `prompt` is the plugin's description of it. `markers` are the texts
    that stand for media in a prompt, each with the number of times that one item adds it. `media_ids` are the tokens
    among them, and `first_id` is the one with which an item begins, if any. `tokens` caches how many tokens the engine
    adds for an item.
    """

    ids: list[int]
    prompt: MediaPrompt | None
    markers: dict[str, int]
    media_ids: list[int]
    first_id: int | None
    tokens: dict[int, int] = field(default_factory=dict)
