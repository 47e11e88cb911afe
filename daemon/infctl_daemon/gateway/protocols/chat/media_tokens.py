"""Asks a worker how many tokens its processor makes of media. That costs no time in its scheduler."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
from msgspec.structs import replace

from infctl.store.records.cluster import EndpointRecord
from infctl_daemon.gateway.errors import engine_message
from infctl_daemon.gateway.request.images import Media
from infctl_daemon.gateway.request.vision import MediaInput
from infctl_daemon.gateway.routing.worker_rpc import NoWorkerResponse, WorkerResponse, WorkerRpc
from infctl_engine.protocol import COUNT_PATH, OPTIONS_FIELD, MediaPrompt, Options

MAX_CACHED_COUNTS = 4096  # far more than the sizes of all screens and cameras
_TOO_MANY_TOKENS = 2**30  # new tokens
_TOKEN_COUNT = re.compile(r"(\d+) tokens from the input|[Ii]nput(?: length)? \((\d+) tokens\)")


class MediaRefused(Exception):
    """The engine cannot process the media; the message is its own."""


@dataclass(frozen=True, slots=True)
class TokenCounter:
    """Its methods raise MediaRefused and ClientError."""

    record: EndpointRecord
    rpc: WorkerRpc
    pin: str

    async def count_item(self, known: MediaInput, item: Media, prompt: MediaPrompt | None, index: int) -> int:
        """Return how many tokens an item adds. `index` is its place among those of its kind in `prompt`."""
        name = f"{item.kind}_data"
        alone = known.prompt
        if alone and prompt:
            fields = prompt.fields | {"modalities": alone.fields.get("modalities")}  # it has an entry for each item
            alone = replace(alone, items={name: [prompt.items[name][index]]}, fields=fields)
        key = hash(msgspec.json.encode([item.size or item.key, alone]))
        if (tokens := known.tokens.get(key)) is None:
            tokens = await self.count_added(known.ids, {name: [item.url]}, alone)
            if len(known.tokens) >= MAX_CACHED_COUNTS:
                known.tokens.clear()
            known.tokens[key] = tokens
        return tokens

    async def count_added(self, ids: list[int], data: dict[str, list[str]], prompt: MediaPrompt | None) -> int:
        """Return how many tokens the media fields in `data` add to these ids."""
        body = {"input_ids": ids, **data}
        if prompt is not None:
            reply = await self._post(COUNT_PATH, {**body, OPTIONS_FIELD: Options(media=prompt)}, (400, 404))
            if reply.status == 200:
                return max(0, int(reply.body) - len(ids))
            if reply.status == 400:
                raise MediaRefused(engine_message(reply.body))
        return max(0, await self._count_by_refusal(body) - await self._count_by_refusal({"input_ids": ids}))

    async def claims_vision(self) -> bool:
        info = msgspec.json.decode((await self._post("/model_info", None, ())).body, type=dict[str, Any])
        return bool(info.get("has_image_understanding"))

    async def _count_by_refusal(self, body: dict[str, Any]) -> int:
        """Without the plugin no route counts a prompt, but SGLang names the count when it refuses one as too long."""
        too_long = {**body, "sampling_params": {"max_new_tokens": _TOO_MANY_TOKENS}}
        message = engine_message((await self._post("/generate", too_long, (400, 500))).body)
        if (match := _TOKEN_COUNT.search(message)) is None:
            raise MediaRefused(message)
        return int(match[1] or match[2])

    async def _post(self, path: str, body: dict[str, Any] | None, refusals: Sequence[int]) -> WorkerResponse:
        try:
            return await self.rpc.post(self.record, path, body, self.pin, refusals=refusals)
        except NoWorkerResponse as error:
            raise error.to_client_error(f"no worker of {self.record.model} could process the media") from None
