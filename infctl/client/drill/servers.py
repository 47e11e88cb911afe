"""Finds a group of the drill's pool that answers chats, and connects to it through a gateway or directly."""

import asyncio
from collections.abc import Iterable
from contextlib import AsyncExitStack

import httpx

from infctl.client.api.gateway_tls import list_certificates, make_context
from infctl.client.drill.chat_server import ChatServer, Progress, RequestFailed
from infctl.client.drill.target import DrillTarget
from infctl.client.state.read import read_prefixes
from infctl.config.host_address import dialable
from infctl.domain.drill.parity import CHATS
from infctl.domain.errors import Conflict, StoreDenied
from infctl.store.codec import decode
from infctl.store.records.cluster import EndpointRecord, Secret
from infctl.store.records.gateways import GatewayRecord

CONNECT_SECONDS = 5.0  # allows for two lost packets, before the next gateway is tried
FIRST_CHAT_SECONDS = 120.0  # a busy pool may queue it; later chats end with the caller's own limit
ONE_TOKEN = {**CHATS[0].body, "max_tokens": 1}


class GatewayFailed(Conflict):
    """No gateway answered a chat, and the cause is not the caller's key."""

    reason = "DrillRefused"
    hint = "infctl get gateways"


async def list_chat_endpoints(target: DrillTarget) -> list[EndpointRecord]:
    """Return the pool's ready groups that generate text. Raises Conflict if there is none, or StoreError."""
    snapshot = await read_prefixes(target.store, target.keys, ("endpoints",))
    ready = [endpoint for _, endpoint in sorted(snapshot.endpoints.items()) if _can_answer(target, endpoint)]
    if not ready:
        raise Conflict("no group of the pool is ready to answer chats", reason="DrillRefused", hint="infctl get groups")
    return ready


def _can_answer(target: DrillTarget, endpoint: EndpointRecord) -> bool:
    is_in_pool = endpoint.model == target.model and target.pool in ("", endpoint.pool)
    return is_in_pool and endpoint.state == "ready" and endpoint.role in ("unified", "decode")


async def reach_gateway(target: DrillTarget, endpoint: EndpointRecord, clients: AsyncExitStack) -> ChatServer:
    """Return the first gateway that answers a chat on this group. Raises Conflict or StoreError."""
    records = (await read_prefixes(target.store, target.keys, ("gateways",))).gateways.values()
    http = await clients.enter_async_context(_make_client(target, records))
    headers = {**target.headers, "x-infctl-group": endpoint.group, "x-infctl-stream-ids": "on"}
    failure = RequestFailed("no gateway is running")
    for record in sorted(records, key=lambda record: record.gateway):
        name = f"gateway/{record.gateway}"
        gateway = ChatServer(
            name=name, url=dialable(record.url), http=http, headers=headers, fields={"model": endpoint.model}
        )
        try:
            await _ask_for_one_token(gateway)
            return gateway
        except RequestFailed as error:
            failure = error
    if failure.status == 401:
        raise Conflict(str(failure), reason="DrillRefused", hint="set INFCTL_API_KEY to a valid key")
    raise GatewayFailed(str(failure))


async def reach_engine(target: DrillTarget, endpoint: EndpointRecord, clients: AsyncExitStack) -> ChatServer:
    """Return the group's engine once it has answered a chat. Raises RequestFailed or StoreError."""
    if endpoint.role == "decode":
        raise RequestFailed("neither engine of a prefill/decode pair answers a chat alone")
    try:
        secret = await target.store.get(target.keys.secret(endpoint.group))
    except StoreDenied:
        raise RequestFailed("reading an engine's key takes the admin role in etcd") from None
    # its own client, because an engine may have a gateway's address, but never its certificate
    http = await clients.enter_async_context(_make_client(target))
    headers = {"authorization": f"Bearer {decode(Secret, secret.value).api_key}"} if secret else {}
    engine = ChatServer(name=f"the engine of group/{endpoint.group}", url=endpoint.url, http=http, headers=headers)
    await _ask_for_one_token(engine)
    return engine


async def _ask_for_one_token(server: ChatServer) -> None:
    """Raises RequestFailed, also for a frozen server, whose kernel still accepts connections."""
    try:
        async with asyncio.timeout(FIRST_CHAT_SECONDS):
            await server.chat(ONE_TOKEN, Progress(), stream=True)
    except TimeoutError:
        raise RequestFailed(f"{server.name} did not answer a chat within {FIRST_CHAT_SECONDS:g} s") from None


def _make_client(target: DrillTarget, gateways: Iterable[GatewayRecord] = ()) -> httpx.AsyncClient:
    return httpx.AsyncClient(
        timeout=httpx.Timeout(None, connect=CONNECT_SECONDS),
        limits=httpx.Limits(max_keepalive_connections=0),  # an engine may close an idle one as it is reused
        verify=make_context(target.ca, list_certificates(gateways)),
        trust_env=False,
    )
