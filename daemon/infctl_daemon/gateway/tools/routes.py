"""The routes under `/v1/tool-executions/{key}`. Each principal has a ledger of its own."""

import contextlib
import hashlib
import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Annotated, Any, Literal

import msgspec
from aiohttp import web
from msgspec import Meta, Struct

from infctl.domain.tools.execution import Action, Claim, State
from infctl.domain.tools.key import ToolKey, parse_key
from infctl.store.records.tools import ToolData, ToolEntry
from infctl_daemon.gateway.auth.principal import principal_of
from infctl_daemon.gateway.errors import invalid, json_response
from infctl_daemon.gateway.protocols.json_body import any_value, decode
from infctl_daemon.gateway.request.size_limits import check_at_most
from infctl_daemon.gateway.tools.errors import ledger_errors
from infctl_daemon.gateway.tools.ledger import ToolLedger

PATH = "/v1/tool-executions/{key}"
MAX_WAIT = 60.0
MAX_ARGUMENTS_LENGTH = 2048  # characters that are stored
MAX_ERROR_LENGTH = 1024

BodyParser = Callable[[web.Request, Callable[[bytes], Any]], Awaitable[Any]]
ClaimId = Annotated[str, Meta(min_length=16, max_length=128)]


class ToolClaimBody(Struct, forbid_unknown_fields=True):
    name: Annotated[str, Meta(min_length=1, max_length=256)]
    arguments: dict[str, Any] | str
    idempotent: bool = False
    compensate: bool = False
    lease_seconds: Annotated[int, Meta(ge=2, le=3600)] = 30
    claim_id: ClaimId | None = None


class ToolRenewBody(Struct, forbid_unknown_fields=True):
    claim_id: ClaimId


class ToolResultBody(Struct, forbid_unknown_fields=True):
    claim_id: ClaimId
    state: Literal["succeeded", "failed", "unknown"] = "succeeded"
    result: Any = None
    result_omitted: bool = False
    error: str = ""


_claim_decoder = msgspec.json.Decoder(ToolClaimBody)
_renew_decoder = msgspec.json.Decoder(ToolRenewBody)
_result_decoder = msgspec.json.Decoder(ToolResultBody)


@dataclass(eq=False)
class ToolRoutes:
    ledger: ToolLedger

    def add_to(self, router: web.UrlDispatcher, parse: BodyParser) -> None:
        """Add the ledger's routes. `parse` receives a body within the gateway's limits."""
        router.add_get(PATH, self.get, allow_head=False)
        router.add_post(PATH, partial(self.claim, parse))
        router.add_post(f"{PATH}/renew", partial(self.renew, parse))
        router.add_post(f"{PATH}/result", partial(self.record, parse))

    async def get(self, request: web.Request) -> web.Response:
        with ledger_errors():
            call = await self.ledger.get(_read_key(request), principal_of(request).name, _read_wait(request))
        return json_response(_document(*call))

    async def claim(self, parse: BodyParser, request: web.Request) -> web.Response:
        key = _read_key(request)
        claim, arguments, lease_seconds = await parse(request, _read_claim)
        with ledger_errors():
            entry, data = await self.ledger.claim(key, principal_of(request).name, claim, arguments, lease_seconds)
        execution = entry.record.execution
        granted = {"action": execution.action, "claim_id": claim.id}
        refused = {"action": Action.NONE, "claim_id": None}
        return json_response(_document(entry, data) | (granted if execution.held_by(claim.id) else refused))

    async def renew(self, parse: BodyParser, request: web.Request) -> web.Response:
        key = _read_key(request)
        body = await parse(request, partial(decode, _renew_decoder))
        with ledger_errors():
            return json_response(_document(*await self.ledger.renew(key, principal_of(request).name, body.claim_id)))

    async def record(self, parse: BodyParser, request: web.Request) -> web.Response:
        key = _read_key(request)
        body = await parse(request, partial(decode, _result_decoder))
        limit = self.ledger.space.settings.max_result_bytes
        check_at_most(len(msgspec.json.encode(body.result)), limit, "bytes", "result")
        data = ToolData(result=body.result, result_omitted=body.result_omitted, error=body.error[:MAX_ERROR_LENGTH])
        with ledger_errors():
            call = await self.ledger.record(key, principal_of(request).name, body.claim_id, State(body.state), data)
        return json_response(_document(*call))


def _read_claim(raw: bytes) -> tuple[Claim, str, int]:
    """Return the claim, the start of its arguments, and its lease. Spacing and key order do not count."""
    body: ToolClaimBody = decode(_claim_decoder, raw)
    arguments: Any = body.arguments
    canonical = msgspec.json.encode(arguments, order="sorted")
    if isinstance(arguments, str):
        with contextlib.suppress(msgspec.MsgspecError, RecursionError):
            canonical = msgspec.json.encode(any_value.decode(arguments), order="sorted")
    digest = hashlib.sha256(canonical).hexdigest()
    claim = Claim(body.claim_id or os.urandom(16).hex(), body.name, digest, body.idempotent, body.compensate)
    text = canonical.decode()
    if len(text) > MAX_ARGUMENTS_LENGTH:
        text = f"{text[:MAX_ARGUMENTS_LENGTH]}…"
    return claim, text, body.lease_seconds


def _read_key(request: web.Request) -> ToolKey:
    text = request.match_info["key"]
    if (key := parse_key(text)) is None:
        raise invalid(
            f"{text[:80]!r} is not a tool call's key; use its idempotency_key, or its id if it has none", "key"
        )
    return key


def _read_wait(request: web.Request) -> float:
    text = request.query.get("wait", "0")
    with contextlib.suppress(ValueError):
        if 0 <= (seconds := float(text)) <= MAX_WAIT:
            return seconds
    raise invalid(f"wait must be 0 to {MAX_WAIT:g} seconds, not {text[:40]!r}", "wait")


def _document(entry: ToolEntry, data: ToolData) -> dict[str, Any]:
    record = entry.record
    return {
        "object": "tool_execution",
        "key": str(entry.key),
        "name": record.execution.name,
        "state": entry.state,
        "attempts": record.execution.attempts,
        "result": data.result,
        "result_omitted": data.result_omitted,
        "error": data.error or None,
        "created_at": record.created_at,
        "updated_at": record.updated_at,
    }
