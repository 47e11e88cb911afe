"""The routes that describe models: OpenAI's `/v1/models`, and SGLang's `/model_info` and `/server_info`."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import Any

import msgspec
from aiohttp import web

from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.errors import ClientError, json_response
from infctl_daemon.gateway.routing.variants import Variants
from infctl_daemon.gateway.routing.worker_rpc import NoWorkerResponse, WorkerRpc
from infctl_daemon.gateway.server.model_names import ModelNames

# Only these fields leave the gateway. An engine also reports its API key, its command line and its peers' addresses.
PUBLIC = frozenset({
    "architectures", "attention_backend", "chunked_prefill_size", "context_length", "disable_radix_cache",
    "disaggregation_mode", "dp_size", "dtype", "enable_deterministic_inference", "enable_lora", "ep_size",
    "grammar_backend", "has_audio_understanding", "has_image_understanding", "is_generation", "kv_cache_dtype",
    "load_format", "max_prefill_tokens", "max_queued_requests", "max_req_input_len", "max_running_requests",
    "max_total_num_tokens", "mem_fraction_static", "model_path", "model_type", "nnodes", "page_size", "pp_size",
    "preferred_sampling_params", "quantization", "reasoning_parser", "sampling_backend", "sampling_defaults",
    "schedule_policy", "served_model_name", "speculative_algorithm", "speculative_eagle_topk",
    "speculative_num_draft_tokens", "speculative_num_steps", "stream_interval", "tokenizer_mode", "tokenizer_path",
    "tool_call_parser", "tp_size", "version", "weight_version",
})  # fmt: skip
_fields_decoder = msgspec.json.Decoder(dict[str, msgspec.Raw])  # raw: the rest may hold numbers that do not decode


@dataclass(eq=False)
class ModelRoutes:
    """Every route shows only the models that the caller may use."""

    names: ModelNames
    variants: Variants
    rpc: WorkerRpc
    # by path and model: the launches that served it, and what one of them answered
    _cache: dict[tuple[str, str], tuple[set[str], dict[str, msgspec.Raw]]] = field(default_factory=dict)

    def add_to(self, router: web.UrlDispatcher) -> None:
        router.add_get("/v1/models", self.models)
        router.add_get("/v1/models/{id:.+}", self.model)
        for name in ("model_info", "server_info"):
            for path in (f"/{name}", f"/get_{name}"):
                router.add_get(path, partial(self.info, f"/{name}"))

    async def models(self, request: web.Request) -> web.Response:
        return json_response({"object": "list", "data": self._list_cards(request)})

    async def model(self, request: web.Request) -> web.Response:
        name = request.match_info["id"]
        for card in self._list_cards(request):
            if card["id"] == name:
                return json_response(card)
        raise ClientError(ErrorType.MODEL_NOT_FOUND, f"the model {name[:200]!r} does not exist", param="model")

    def _list_cards(self, request: web.Request) -> list[dict[str, Any]]:
        """Describe each model, followed by its aliases and adapters."""
        endpoints = self.names.table.endpoints()
        aliases = self.names.table.aliases()
        cards = []
        models = self.names.allowed(request)
        listed = set(models)
        for model in models:
            replicas = [endpoint for endpoint in endpoints if endpoint.model == model]
            card = {"id": model, "object": "model", "created": 0, "owned_by": "infctl", "root": model, "parent": None}
            card |= {"max_model_len": min((endpoint.context_length for endpoint in replicas), default=None)}
            cards.append(card)
            own_aliases = [alias for alias, targets in aliases.items() if model in targets and alias not in listed]
            listed.update(own_aliases)
            cards += [card | {"id": alias} for alias in own_aliases]
            adapters = sorted({adapter for endpoint in replicas for adapter in endpoint.adapters})
            cards += [card | {"id": f"{model}:{adapter}", "parent": model} for adapter in adapters]
        return cards

    async def info(self, path: str, request: web.Request) -> web.Response:
        """Return the public part of one worker's answer. It is cached, because `/server_info` needs the scheduler."""
        model = self.names.resolve(request, request.query.get("model", "")).model
        served = self.variants.best(model)
        launches = {endpoint.launch for endpoint in served.endpoints}
        if (cached := self._cache.get((path, model))) is None or cached[0] != launches:
            try:
                fields = _fields_decoder.decode((await self.rpc.post(served.record, path, None)).body)
            except (NoWorkerResponse, msgspec.MsgspecError) as error:
                raise ClientError(ErrorType.UNAVAILABLE, f"no worker of {model} answered {path}: {error}") from None
            cached = self._cache[path, model] = (
                launches,
                {name: raw.copy() for name, raw in fields.items() if name in PUBLIC},
            )
        return json_response(cached[1])
