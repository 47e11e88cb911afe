"""The HTTPS API of a control host, at which hosts and users join and renew their certificates."""

import asyncio
import ssl
from collections.abc import Callable

import msgspec
from aiohttp import web

from infctl import __version__
from infctl.client.hosts import certificates, revocations
from infctl.client.hosts.api import REFUSALS
from infctl.client.hosts.preflight import is_open
from infctl.client.hosts.registry import Registry
from infctl.client.hosts.state import (
    ETCD_PEER_PORT,
    ETCD_PORT,
    FOLDER,
    JOIN_PORT,
    HostState,
    Reply,
    Request,
    require_state,
)
from infctl.domain.errors import InfctlError, PermissionDenied, StoreUnavailable, UsageError
from infctl.store.records.access import CONTROL, HOST_KINDS, WORKER

_MAX_BODY_BYTES = 16384  # six signing requests have 3 kB, and a worker's report of its settings at most 8
_READ_SECONDS = 10.0  # as for the node API
_SHARED_FILES = {
    CONTROL: ("ca.key", "tokens", "operator.token", "viewer.token"),
    WORKER: ("tokens",),  # it holds only digests
}


class JoinServer:
    """`get_registry` raises StoreUnavailable while this host cannot speak for the cluster."""

    def __init__(self, get_registry: Callable[[], Registry]) -> None:
        self._get_registry = get_registry
        self._tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)

    def load_certificate(self) -> None:
        self._tls.load_cert_chain(FOLDER / "control.pem", FOLDER / "control.key")

    async def open(self, address: str) -> None:
        """Serve until the process ends. Raises OSError."""
        self.load_certificate()
        app = web.Application(client_max_size=_MAX_BODY_BYTES)
        app.add_routes([web.get("/v1/ca", _send_ca), web.post("/v1/{action:info|check|join|sync}", self._handle)])
        runner = web.AppRunner(app, access_log=None, keepalive_timeout=_READ_SECONDS)
        await runner.setup()
        await web.TCPSite(runner, address, JOIN_PORT, ssl_context=self._tls).start()

    async def _handle(self, http: web.Request) -> web.Response:
        try:
            reply = await self._answer(http, require_state())
        except InfctlError as error:
            status = next((status for status, kind in REFUSALS.items() if isinstance(error, kind)), 503)
            return web.json_response({"message": error.message, "hint": error.hint}, status=status)
        return web.Response(body=msgspec.json.encode(reply), content_type="application/json")

    async def _answer(self, http: web.Request, state: HostState) -> Reply:
        action = http.match_info["action"]
        if action == "info":
            return Reply(cluster=state.cluster, version=__version__)
        if state.unfinished:
            raise StoreUnavailable(f"its infctl cluster {state.unfinished} has not finished")
        try:
            request = msgspec.json.decode(await asyncio.wait_for(http.read(), _READ_SECONDS), type=Request)
        except ValueError, TimeoutError:
            raise UsageError("cannot read the request", hint="use the cluster's version of infctl") from None
        registry = self._get_registry()
        if action == "sync":
            identity = await registry.check_in(request)
            files = certificates.sign(identity, state.cluster, request.signing_requests)
            if identity.kind not in HOST_KINDS:
                return Reply(cluster=state.cluster, files=files)
            settings, _ = await registry.read_settings(identity)
            entries = await revocations.answer(registry, request)
            people = await registry.list_people()
            return Reply(cluster=state.cluster, files=files, settings=settings, revocations=entries, people=people)
        identity = await registry.check_newcomer(request)
        if identity.kind in HOST_KINDS and identity.address != http.remote:
            hint = "hosts must reach each other without NAT; choose another --address"
            raise PermissionDenied(f"the request for {identity.address} comes from {http.remote}", hint=hint)
        if action == "check":
            for port in (ETCD_PORT, ETCD_PEER_PORT) if identity.kind == CONTROL else ():
                if not await is_open(identity.address, port):
                    raise UsageError(f"{state.name} cannot reach port {port} of this host", hint="check the firewall")
            etcd_version = (await registry.store.status()).version
            return Reply(cluster=state.cluster, version=__version__, etcd_version=etcd_version)
        files = certificates.sign(identity, state.cluster, request.signing_requests)
        await registry.register(identity, request.token)
        files |= {name: (FOLDER / name).read_text() for name in _SHARED_FILES.get(identity.kind, ())}
        return Reply(cluster=state.cluster, files=files)


async def _send_ca(_: web.Request) -> web.Response:
    return web.Response(text=(FOLDER / "ca.pem").read_text())
