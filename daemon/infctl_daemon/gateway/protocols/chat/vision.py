"""Renders a chat with images, and finds out how many tokens the engine will make of them.

The prompt has a placeholder for each image, which the engine expands in every attempt. SGLang has no route that counts
the result, but it names the count when it refuses a request as too long, which costs no time in its scheduler.
"""

from __future__ import annotations

import asyncio
import dataclasses
import re
from collections.abc import Awaitable, Callable
from itertools import takewhile
from typing import Any

import msgspec
import structlog
from msgspec.structs import replace

from infctl_daemon.gateway.errors import ClientError, engine_message, invalid
from infctl_daemon.gateway.protocols.chat import image_parts as parts
from infctl_daemon.gateway.protocols.chat.request import ChatRequest
from infctl_daemon.gateway.request.generation import PromptImage, RequestBatch
from infctl_daemon.gateway.request.images import Image, invalid_image
from infctl_daemon.gateway.request.prepared import ServedVariant
from infctl_daemon.gateway.request.size_limits import MAX_MEDIA_BYTES, check_at_most
from infctl_daemon.gateway.request.vision import Vision
from infctl_daemon.gateway.routing.worker_rpc import NoWorkerResponse, WorkerResponse, WorkerRpc

log = structlog.get_logger()
Render = Callable[[dict[str, Any]], Awaitable[list[int]]]
MAX_CACHED_SIZES = 4096  # whose token counts are cached
BANNED_BIAS = -100.0  # a logit bias
_TOO_MANY_TOKENS = 2**30  # new tokens
_TOKEN_COUNT = re.compile(r"(\d+) tokens from the input|[Ii]nput(?: length)? \((\d+) tokens\)")
# Tokens that a processor inserts, or that stand for other media, do not show in a rendered chat.
_MEDIA_TOKEN = re.compile(r"[<\[](?:.*[^a-z])?(?:image|img|vision|video|audio|media)(?:[^a-z].*)?[>\]]", re.IGNORECASE)


class _ImageRefused(Exception):
    """The engine cannot process an image; the message is its own."""


@dataclasses.dataclass(frozen=True, slots=True)
class ImageRenderer:
    """`render` turns a chat into ids on a worker of `served`. `build` makes its batch, with these ids if given."""

    served: ServedVariant
    rpc: WorkerRpc
    pin: str
    render: Render
    build: Callable[[ChatRequest, list[int] | None], Awaitable[RequestBatch]]

    async def batch(self, chat: ChatRequest, sources: list[str]) -> RequestBatch:
        """Build the batch of a chat whose images have these `sources`. Raises ClientError."""
        served = self.served
        if served.vision is None:
            served.vision = await self._probe() or False
        if not (vision := served.vision):
            messages = parts.without_images(chat.rendering["messages"], served.record.model)
            chat = dataclasses.replace(chat, rendering={**chat.rendering, "messages": messages})
            batch = await self.build(chat, chat.input_ids)
            return replace(batch, ignored=[*batch.ignored, "images"])
        assert chat.images is not None
        images = await chat.images.load(sources)
        data_urls = [image.url for image in images]
        check_at_most(chat.n * sum(map(len, data_urls)), MAX_MEDIA_BYTES, "bytes of images across all choices", "n")
        ids, rendering = await self._render_prompt(chat, vision, len(images))
        starts = [position for position, token in enumerate(ids) if token == vision.first_id]
        if len(starts) != len(images):
            starts = [0] * len(images)
        prompt_images = [
            PromptImage(position, await self._count_image_tokens(vision, image, number), image.key)
            for number, (position, image) in enumerate(zip(starts, images, strict=True), 1)
        ]
        # A placeholder in the output would be a placeholder without an image in a replay's prompt.
        sampling = chat.generation.sampling
        banned = dict.fromkeys(map(str, vision.media_ids), BANNED_BIAS)
        generation = replace(
            chat.generation,
            sampling={**sampling, "logit_bias": {**(sampling.get("logit_bias") or {}), **banned}},
            extra={**chat.generation.extra, "image_data": data_urls},
            images=prompt_images,
        )
        return await self.build(dataclasses.replace(chat, generation=generation, rendering=rendering), ids)

    async def _render_prompt(self, chat: ChatRequest, vision: Vision, images: int) -> tuple[list[int], dict[str, Any]]:
        """Return a prompt with exactly one placeholder for each image, and the chat that gave it.

        SGLang 0.5.23 may never answer any other prompt.
        """

        async def has_all_placeholders(ids: list[int]) -> bool:
            (text,) = await asyncio.to_thread(self.served.tokenizer.decode_batch, [ids], skip_special_tokens=False)
            return all(text.count(marker) == per_image * images for marker, per_image in vision.markers.items())

        if (ids := chat.input_ids) is not None:
            if max(ids, default=0) < self.served.record.vocab_size and await has_all_placeholders(ids):
                return ids, chat.rendering
            raise invalid("input_ids must be in the vocabulary and have one placeholder for each image", "input_ids")
        rendering = await asyncio.to_thread(parts.escaped, chat.rendering, vision.markers)
        if parts.has_result_images(messages := rendering["messages"]):
            if (ids := await self._try_render(rendering)) and await has_all_placeholders(ids):
                return ids, rendering
            rendering["messages"] = parts.with_images_after_results(messages)  # many templates show only a user's
        if await has_all_placeholders(ids := await self.render(rendering)):
            return ids, rendering
        message = "the model's chat template does not show each image once; send images in user messages"
        raise invalid(message, "messages", code="template_refused")

    async def _try_render(self, rendering: dict[str, Any]) -> list[int] | None:
        """Render a chat, or return None if the template rejects it."""
        try:
            return await self.render(rendering)
        except ClientError as error:
            if error.code != "template_refused":
                raise
            return None

    async def _count_image_tokens(self, vision: Vision, image: Image, number: int) -> int:
        """Return how many tokens an image adds to a prompt. Raises ClientError."""
        if (tokens := vision.tokens.get(image.size)) is None:
            try:
                tokens = max(0, await self._count_prompt_tokens(vision.prompt, image.url) - vision.length)
            except _ImageRefused as error:
                raise invalid_image(number, f"was rejected by the model: {error}") from None
            if len(vision.tokens) >= MAX_CACHED_SIZES:
                vision.tokens.clear()
            vision.tokens[image.size] = tokens
        return tokens

    async def _probe(self) -> Vision | None:
        """Compare a chat with an image to one without. Return None for a text-only model. Raises ClientError."""
        record = self.served.record
        tokenizer = self.served.tokenizer
        text = {"type": "text", "text": "a"}
        plain = await self._try_render({"messages": [{"role": "user", "content": [text]}]})
        ids = await self._try_render({"messages": [{"role": "user", "content": [parts.ImagePart(parts.BLANK), text]}]})
        if not plain or not ids or not (added := _find_inserted(plain, ids)):
            return None
        try:
            length = await self._count_prompt_tokens(ids)
            if await self._count_prompt_tokens(ids, parts.BLANK) <= length and not await self._claims_vision():
                return None  # it shares its template with a vision model, and would ignore the image
        except _ImageRefused as error:
            log.warning("images.unsupported", model=record.model, why=str(error))
            return None
        media = {
            token: added_token.content
            for token, added_token in tokenizer.get_added_tokens_decoder().items()
            if token < record.vocab_size and token not in plain and token not in record.eos_ids
            if _MEDIA_TOKEN.fullmatch(added_token.content) or (added_token.special and token in added)
        }
        first_id = next((token for token in added if token in media), None)
        markers = {name: added.count(token) for token, name in media.items()}
        if first_id is None and (match := re.search(r"<\S+>", tokenizer.decode(added, skip_special_tokens=False))):
            markers[match[0]] = 1  # a placeholder of ordinary tokens
        return Vision(ids, length, markers, list(media), first_id)

    async def _claims_vision(self) -> bool:
        info = msgspec.json.decode((await self._post("/model_info", None)).body, type=dict[str, Any])
        return bool(info.get("has_image_understanding"))

    async def _count_prompt_tokens(self, ids: list[int], image: str = "") -> int:
        """Return the engine's length of a prompt. Raises _ImageRefused and ClientError."""
        body = {"input_ids": ids, "sampling_params": {"max_new_tokens": _TOO_MANY_TOKENS}}
        reply = await self._post("/generate", {**body, "image_data": [image]} if image else body)
        message = engine_message(reply.body)
        if (match := _TOKEN_COUNT.search(message)) is None:
            raise _ImageRefused(message)
        return int(match[1] or match[2])

    async def _post(self, path: str, body: dict[str, Any] | None) -> WorkerResponse:
        record = self.served.record
        try:
            return await self.rpc.post(record, path, body, self.pin, refusals=(400, 500) if body else ())
        except NoWorkerResponse as error:
            raise error.to_client_error(f"no worker of {record.model} could process the images") from None


def _find_inserted(before: list[int], after: list[int]) -> list[int]:
    """Return what is left of `after` without the beginning and the end that it shares with `before`."""

    def count_shared(left: list[int], right: list[int]) -> int:
        return sum(takewhile(bool, map(int.__eq__, left, right)))

    start = count_shared(before, after)
    end = len(after) - count_shared(before[start:][::-1], after[start:][::-1])
    return after[start:end]
