"""Renders a chat with images, video or audio (ADR 31).

The prompt has a placeholder for each item, which the engine's processor expands in every attempt.
"""

import asyncio
import dataclasses
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
import structlog
from msgspec.structs import replace

from infctl_daemon.gateway.errors import ClientError, invalid
from infctl_daemon.gateway.protocols.chat import image_parts as parts
from infctl_daemon.gateway.protocols.chat.media_tokens import MediaRefused, TokenCounter
from infctl_daemon.gateway.protocols.chat.request import ChatRequest, read_chat
from infctl_daemon.gateway.request.generation import PromptImage, RequestBatch
from infctl_daemon.gateway.request.images import Media, invalid_media
from infctl_daemon.gateway.request.prepared import ServedVariant
from infctl_daemon.gateway.request.size_limits import MAX_MEDIA_BYTES, check_at_most
from infctl_daemon.gateway.request.vision import MediaInput
from infctl_engine.protocol import Rendered

log = structlog.get_logger()
BANNED_BIAS = -100.0  # a logit bias
Inputs = dict[str, MediaInput]  # by kind


@dataclasses.dataclass(frozen=True, slots=True)
class MediaRenderer:
    """`render` has a worker of `served` render a chat, and `build` makes a batch of the result."""

    served: ServedVariant
    counter: TokenCounter
    render: Callable[[ChatRequest], Awaitable[Rendered]]
    build: Callable[[ChatRequest, Rendered], RequestBatch]

    async def batch(self, chat: ChatRequest) -> RequestBatch:
        """Raises ClientError."""
        chat, inputs = await self._keep_supported(chat)
        if not inputs:
            return self.build(chat, await self.render(chat))
        assert chat.images is not None
        media_parts = parts.media_in(chat.rendering["messages"])
        items = await chat.images.load([(part.kind, part.source) for part in media_parts])
        size = chat.n * sum(len(item.url) for item in items)
        check_at_most(size, MAX_MEDIA_BYTES, "bytes of media across all choices", "n")
        chat, rendered = await self._render_prompt(chat, inputs, items)
        data, placed = await self._place(rendered, inputs, items)
        # A placeholder in the output would be a placeholder without an item in a replay's prompt.
        banned = {str(token): BANNED_BIAS for known in inputs.values() for token in known.media_ids}
        sampling = chat.generation.sampling
        generation = replace(
            chat.generation,
            sampling={**sampling, "logit_bias": {**(sampling.get("logit_bias") or {}), **banned}},
            extra={**chat.generation.extra, **data},
            images=placed,
            media_prompt=rendered.media.prompt if rendered.media else None,
        )
        ignored = chat.ignored
        if rendered.media is None and any(part.options for part in media_parts):
            ignored = [*ignored, "media_options"]
        tokens = len(rendered.input_ids) + generation.image_tokens + (generation.max_new or 0)
        if len(items) > 1 and tokens > self.served.record.context_length:
            await self._count_together(rendered, data, placed)
        return self.build(dataclasses.replace(chat, generation=generation, ignored=ignored), rendered)

    async def _keep_supported(self, chat: ChatRequest) -> tuple[ChatRequest, Inputs]:
        """Return the chat with only the kinds of media that the model takes, and how it takes them."""
        served = self.served
        inputs = {}
        for kind in dict.fromkeys(part.kind for part in parts.media_in(chat.rendering["messages"])):
            if kind not in served.media:
                served.media[kind] = await self._probe(kind)
            if known := served.media[kind]:
                inputs[kind] = known
            else:
                chat = _with_messages(chat, parts.without_kind(chat.rendering["messages"], kind, served.record.model))
                chat.ignored = [*chat.ignored, parts.PLURALS[kind]]
        return chat, inputs

    async def _render_prompt(
        self, chat: ChatRequest, inputs: Inputs, items: list[Media]
    ) -> tuple[ChatRequest, Rendered]:
        """Return a chat whose prompt has a placeholder for each item, and that prompt.

        SGLang 0.5.23 may never answer any other prompt.
        """
        expected: Counter[str] = Counter()
        for item in items:
            expected.update(inputs[item.kind].markers)

        async def shows_all(rendered: Rendered) -> bool:
            if rendered.media and len(rendered.media.urls) != len(items):
                return False
            text = await self._decode(list(rendered.input_ids))
            # One marker is enough, because a template may put the others around a whole run of items.
            matches = [text.count(marker) == count for marker, count in expected.items() if count]
            return not matches or any(matches)

        own_ids = chat.input_ids
        messages = parts.with_numbers(chat.rendering["messages"])
        rendering = await asyncio.to_thread(parts.escaped, {**chat.rendering, "messages": messages}, expected)
        chat = dataclasses.replace(chat, rendering=rendering, input_ids=None)
        rendered = None
        if parts.has_result_media(rendering["messages"]):
            rendered = await self._try_render(chat)
            if not (rendered and await shows_all(rendered)):  # many templates show only a user's
                chat = _with_messages(chat, parts.with_media_after_results(rendering["messages"]))
                rendered = None
        rendered = rendered or await self.render(chat)
        if own_ids is not None:
            await self._use_ids(rendered, own_ids, expected)
        if not await shows_all(rendered):
            message = "the model's chat template does not show each media part once; send them in user messages"
            raise invalid(message, "messages", code="template_refused")
        return chat, rendered

    async def _use_ids(self, rendered: Rendered, ids: list[int], expected: Counter[str]) -> None:
        """Replace the prompt by the client's own. Raises ClientError."""
        text = await self._decode(ids)
        if any(text.count(marker) != count for marker, count in expected.items()):
            raise invalid("input_ids must have one placeholder for each media part", "input_ids")
        rendered.input_ids = ids
        if rendered.media:
            rendered.media.prompt = replace(rendered.media.prompt, length=len(ids), text="")

    async def _place(
        self, rendered: Rendered, inputs: Inputs, items: list[Media]
    ) -> tuple[dict[str, list[str]], list[PromptImage]]:
        """Return the media fields for the engine, and where each item adds how many tokens. Raises ClientError."""
        numbers = list(range(len(items)))
        prompt = None
        if rendered.media:
            numbers = list(map(parts.number_of, rendered.media.urls))  # SGLang sorts tool results by their calls
            prompt = rendered.media.prompt
        data = {}
        placed = []
        for kind, known in inputs.items():
            own_numbers = [number for number in numbers if items[number].kind == kind]
            data[f"{kind}_data"] = [items[number].url for number in own_numbers]
            starts = [position for position, token in enumerate(rendered.input_ids) if token == known.first_id]
            if len(starts) != len(own_numbers):
                starts = [0] * len(own_numbers)
            for index, number in enumerate(own_numbers):
                try:
                    tokens = await self.counter.count_item(known, items[number], prompt, index)
                except MediaRefused as error:
                    raise invalid_media(f"{kind} {number + 1}", f"was rejected by the model: {error}") from None
                placed.append(PromptImage(starts[index], tokens, items[number].key, kind))
        return data, sorted(placed, key=lambda item: item.position)

    async def _count_together(self, rendered: Rendered, data: dict[str, list[str]], placed: list[PromptImage]) -> None:
        """Correct the counts of a chat that seems too long: some processors divide a budget among all its items."""
        if rendered.media is None:
            return
        try:
            total = await self.counter.count_added(list(rendered.input_ids), data, rendered.media.prompt)
        except MediaRefused as error:
            raise invalid_media("the media", f"were rejected by the model: {error}") from None
        estimate = max(1, sum(item.tokens for item in placed))
        for item in placed:
            item.tokens = item.tokens * total // estimate

    async def _probe(self, kind: str) -> MediaInput | None:
        """Compare a chat with one item to one without. Return None if the model takes none. Raises ClientError."""
        record = self.served.record
        plain = await self._try_render(_make_probe(record.model))
        shown = await self._try_render(_make_probe(record.model, parts.MediaPart("", kind)))
        if not plain or not shown:
            return None
        ids = list(shown.input_ids)
        media = shown.media
        ordinary_ids = {*plain.input_ids, *record.eos_ids}
        new_ids = [token for token in ids if token not in ordinary_ids]
        if not (await self._decode(new_ids)).strip():
            return None
        if media is None and kind == "image" and not await self._expands_images(ids):
            return None
        added_tokens = self.served.tokenizer.get_added_tokens_decoder()
        candidates = [token for token in new_ids if token in added_tokens and added_tokens[token].special]
        markers = []
        if media:
            candidates += media.placeholder_ids
            markers += media.placeholders
        media_ids = [token for token in candidates if 0 <= token < record.vocab_size and token not in ordinary_ids]
        markers += [added_tokens[token].content for token in media_ids if token in added_tokens]
        text = await self._decode(ids)
        counts = {marker: text.count(marker) for marker in markers if marker}
        first_id = next((token for token in new_ids if token in media_ids), None)
        return MediaInput(ids, media.prompt if media else None, counts, media_ids, first_id)

    async def _expands_images(self, ids: list[int]) -> bool:
        """A text model may share its template with a vision model, and without the plugin a processor must take ids."""
        try:
            tokens = await self.counter.count_added(ids, {"image_data": [parts.BLANK]}, None)
        except MediaRefused as error:
            log.warning("images.unsupported", model=self.served.record.model, why=str(error))
            return False
        return tokens > 0 or await self.counter.claims_vision()

    async def _try_render(self, chat: ChatRequest) -> Rendered | None:
        """Render a chat, or return None if the template rejects it."""
        try:
            return await self.render(chat)
        except ClientError as error:
            if error.code != "template_refused":
                raise
            return None

    async def _decode(self, ids: list[int]) -> str:
        (text,) = await asyncio.to_thread(self.served.tokenizer.decode_batch, [ids], skip_special_tokens=False)
        return str(text)


def _with_messages(chat: ChatRequest, messages: list[parts.Message]) -> ChatRequest:
    return dataclasses.replace(chat, rendering={**chat.rendering, "messages": messages})


def _make_probe(model: str, *media: dict[str, Any]) -> ChatRequest:
    message = {"role": "user", "content": [*media, {"type": "text", "text": "a"}]}
    return read_chat(msgspec.json.encode({"model": model, "messages": [message]}))
