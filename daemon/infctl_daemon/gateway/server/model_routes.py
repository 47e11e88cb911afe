"""The routes that describe models: OpenAI's `/v1/models`, and SGLang's `/model_info` and `/server_info`."""

import asyncio
import json
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import msgspec
from aiohttp import web

from infctl.domain.engine.public_info import make_public
from infctl.domain.request.events import ErrorType
from infctl.store.records.cluster import EndpointRecord
from infctl_daemon.gateway.errors import ClientError, json_response
from infctl_daemon.gateway.routing.variants import Variants
from infctl_daemon.gateway.routing.worker_rpc import NoWorkerResponse, WorkerRpc
from infctl_daemon.gateway.scheduler.queues.launch_watch import LaunchWatch
from infctl_daemon.gateway.server.model_names import ModelNames

FRESH_WAIT = 2.0  # a scheduler answers between two steps, so one that takes longer is in a long prefill or stuck


@dataclass(slots=True)
class _Info:
    """What one of `launches` last answered, and the latest request for a new answer."""

    launches: set[str]
    body: bytes = b""
    problem: str = ""
    refresh: asyncio.Task[None] | None = None


@dataclass(eq=False)
class ModelRoutes:
    """Every route shows only the models that the caller may use."""

    names: ModelNames
    variants: Variants
    rpc: WorkerRpc
    launches: LaunchWatch
    _infos: dict[tuple[str, str], _Info] = field(default_factory=dict)  # by path and model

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
            lengths = (endpoint.context_length for endpoint in replicas)
            card |= {"max_model_len": min(lengths, default=self.launches.last_context_length(model))}
            cards.append(card)
            own_aliases = [alias for alias, targets in aliases.items() if model in targets and alias not in listed]
            listed.update(own_aliases)
            cards += [card | {"id": alias} for alias in own_aliases]
            adapters = sorted({adapter for endpoint in replicas for adapter in endpoint.adapters})
            cards += [card | {"id": f"{model}:{adapter}", "parent": model} for adapter in adapters]
        return cards

    async def info(self, path: str, request: web.Request) -> web.Response:
        """Return a worker's answer without its secrets, or the previous answer if the worker is slow.

        Concurrent callers share one request, because `/server_info` interrupts the scheduler.
        """
        model = self.names.resolve(request, request.query.get("model", "")).model
        served = self.variants.best(model)
        launches = {endpoint.launch for endpoint in served.endpoints}
        if (info := self._infos.get((path, model))) is None or info.launches != launches:
            info = self._infos[path, model] = _Info(launches)
        if info.refresh is None or info.refresh.done():
            info.refresh = asyncio.create_task(self._refresh(info, served.record, path))
        await asyncio.wait([info.refresh], timeout=FRESH_WAIT if info.body else None)
        if not info.body:
            raise ClientError(ErrorType.UNAVAILABLE, f"no worker of {model} answered {path}: {info.problem}")
        return web.Response(body=info.body, content_type="application/json")

    async def _refresh(self, info: _Info, like: EndpointRecord, path: str) -> None:
        try:
            response = await self.rpc.post(like, path, None)
            # msgspec refuses some numbers that SGLang writes
            fields = make_public(json.loads(response.body))
            if preferred := like.http_options.preferred_sampling:  # the engine never gets that flag
                fields["preferred_sampling_params"] = preferred
            info.body = msgspec.json.encode(fields)
        except (NoWorkerResponse, ValueError) as error:
            info.problem = str(error)
