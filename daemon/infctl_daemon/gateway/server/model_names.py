"""Resolves the `model` of a request to a served model and a LoRA adapter."""

import random
from collections.abc import Sequence
from dataclasses import dataclass

from aiohttp import web

from infctl.domain.model import EndpointState
from infctl.domain.request.events import ErrorType
from infctl.domain.routing.pairs import answering
from infctl_daemon.gateway.auth.rate_limit import rate_limiter_of
from infctl_daemon.gateway.errors import ClientError, invalid
from infctl_daemon.gateway.request.generation import RequestBatch
from infctl_daemon.gateway.routing.table import RoutingTable


@dataclass(frozen=True, slots=True)
class ResolvedModel:
    """`requested` is the name that the client sent. `adapter` is "" for the base model."""

    requested: str
    model: str
    adapter: str = ""

    def apply(self, batch: RequestBatch) -> None:
        """Address every choice to this model. As in SGLang, an adapter in the name overrides `lora_path`."""
        if self.requested == self.model == batch.model:
            return
        batch.requested_model = self.requested
        for generation in batch.answers:
            generation.model = self.model
            if self.adapter:
                generation.extra = {**generation.extra, "lora_path": self.adapter}


@dataclass(frozen=True, slots=True)
class ModelNames:
    """`default` serves requests without a model, and with `accept_any` also those with an unknown one.

    `accept_any_alone` does the same only while there is no second model, which the client might have meant.
    """

    table: RoutingTable
    default: str = ""
    accept_any: bool = False
    accept_any_alone: bool = False

    def allowed(self, request: web.Request) -> list[str]:
        """Return the models that the caller may use."""
        return list(filter(rate_limiter_of(request).limits.allows, self.table.models()))

    def resolve(self, request: web.Request, name: str) -> ResolvedModel:
        """Resolve a model or an alias, optionally with `:ADAPTER`. Keys are checked against the model itself.

        Raises ClientError if the caller may not use it, or if there is no default.
        """
        model, _, adapter = name.partition(":")
        model = self._choose(request, self.table.aliases().get(model, [model]))
        if not model or self._stands_for_default(model):
            model = self._find_default(request) or model
        if not model:
            if models := self.allowed(request):
                raise invalid(f"model is required: this gateway serves {', '.join(models)}", "model")
            raise ClientError(ErrorType.UNAVAILABLE, "this gateway serves no model yet")
        if not rate_limiter_of(request).limits.allows(model):
            raise self.not_found(request, f"this key may not use {name or model!r}")
        return ResolvedModel(name, model, adapter.strip())

    def not_found(self, request: web.Request, message: str) -> ClientError:
        if models := self.allowed(request):
            message += f"; the models are {', '.join(models)}"
        return ClientError(ErrorType.MODEL_NOT_FOUND, message, param="model")

    def _stands_for_default(self, model: str) -> bool:
        if not (self.accept_any or self.accept_any_alone) or model in (models := self.table.models()):
            return False
        return self.accept_any or not models or self._are_one_model(models)

    def _are_one_model(self, models: Sequence[str]) -> bool:
        """Return whether all these names stand for the same pools. A model that is being renamed has two names."""
        pools = [self.table.pools_of(model) for model in models]
        return len(models) == 1 or (bool(pools) and all(other and other == pools[0] for other in pools))

    def _find_default(self, request: web.Request) -> str:
        """Return the configured default if the caller may use it, else the caller's only model, else ""."""
        default = self._choose(request, self.table.aliases().get(self.default, [self.default]))
        if default and rate_limiter_of(request).limits.allows(default):
            return default
        models = self.allowed(request)
        return self._choose(request, models) if self._are_one_model(models) else ""

    def _choose(self, request: web.Request, models: Sequence[str]) -> str:
        """Choose between the names of a model that is being renamed, in proportion to their ready groups.

        A request that names its group gets that group's name for the model.
        """
        if len(models) == 1:
            return models[0]
        allowed = list(filter(rate_limiter_of(request).limits.allows, models)) or models
        pinned = self.table.of_group(request.headers.get("x-infctl-group", ""))
        if pinned and pinned.model in allowed:
            return pinned.model
        usable = answering(endpoint for endpoint in self.table.endpoints() if endpoint.model in allowed)
        ready = [endpoint for endpoint in usable if endpoint.state is EndpointState.READY and not endpoint.standby]
        return random.choice(ready or usable).model if usable else allowed[0]
