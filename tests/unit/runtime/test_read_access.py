"""On a host of `infctl cluster`, the read APIs know people by their certificates, and tokens give only metrics."""

import asyncio
import contextlib
import ssl

import aiohttp
import pytest
from aiohttp import web

from infctl.client.api.daemon import open_daemon
from infctl.client.connect import ClusterTarget
from infctl.client.hosts.people import save_people
from infctl.config.security.people import PEOPLE_FILE, Person
from infctl.ports.tls import TlsFiles
from infctl.store.records.cluster import NodeLease
from infctl_daemon.gateway.admin.routes import make_admin_app
from infctl_daemon.gateway.admin.stream_routes import READER
from infctl_daemon.gateway.server.listener import Listener
from infctl_daemon.runtime import log, read_access
from infctl_daemon.runtime.connection_limiter import ConnectionLimiter
from tests.support.clients.readapi import LAUNCH, ask, serving
from tests.support.network.certs import HAVE_OPENSSL, Authority

pytestmark = pytest.mark.skipif(not HAVE_OPENSSL, reason="openssl is not installed")

OPERATOR_TOKEN = "operator-0123456789"
VIEWER_TOKEN = "viewer-0123456789"
AMY = {"user": Person(subject="user/amy", is_viewer=False)}
BOB = {"bob": Person(subject="user/bob", is_viewer=True)}
LOG = f"/v1/groups/a/launches/{LAUNCH}/log"


class Host(Authority):
    """The folder of a host that 0.5.0 has set up."""

    def __init__(self, folder):
        super().__init__(folder)
        for name in ("daemon", "user", "bob"):
            self.issue(name)
        (folder / "cluster.json").touch()
        self.tokens = folder / "tokens"
        self.tokens.write_text(f"{OPERATOR_TOKEN}\nviewer {VIEWER_TOKEN}\n")
        self.tokens.chmod(0o600)
        self.tls = TlsFiles(cert=folder / "daemon.pem", key=folder / "daemon.key")

    def client(self, name=""):
        context = ssl.create_default_context(cafile=self.folder / "ca.pem")
        if name:
            context.load_cert_chain(self.folder / f"{name}.pem", self.folder / f"{name}.key")
        return context


@pytest.fixture
def host(tmp_path, monkeypatch):
    monkeypatch.setattr(read_access, "RECHECK_SECONDS", 0.02)
    return Host(tmp_path / "etc")


async def check_cut_by_deletion(host, url):
    """Amy follows `url` with her certificate and the shared token, and is then deleted."""
    headers = {"authorization": f"Bearer {OPERATOR_TOKEN}"}
    async with aiohttp.ClientSession(headers=headers) as http, http.get(url, ssl=host.client("user")) as response:
        assert await response.content.readline() == b"a prompt\n"
        rest = asyncio.ensure_future(response.read())
        save_people(AMY, host.folder)
        assert not (await asyncio.wait([rest], timeout=0.1))[0], "the deletion of another does not end it"
        save_people({}, host.folder)
        with pytest.raises(aiohttp.ClientPayloadError):
            await asyncio.wait_for(rest, 10)
    assert (await ask(url, OPERATOR_TOKEN, ssl=host.client("user")))[0] == 401


async def test_a_deleted_person_reads_no_more_logs(host, tmp_path):
    async with serving(tmp_path, token_file=host.tokens, tls=host.tls) as daemon:
        daemon.log.write_text("a prompt\n")
        for token in (OPERATOR_TOKEN, VIEWER_TOKEN):
            assert (await ask(daemon.url + LOG, token, ssl=host.client()))[0] == 401
        save_people(AMY | BOB, host.folder)
        assert await ask(daemon.url + LOG, ssl=host.client("bob")) == (200, "a prompt\n")
        (host.folder / PEOPLE_FILE).write_text("{")
        assert (await ask(daemon.url + LOG, ssl=host.client("bob")))[0] == 200, "a broken list locks nobody out"
        await check_cut_by_deletion(host, f"{daemon.url}{LOG}?follow=1")


async def test_a_new_login_waits_until_the_host_knows_it(host, tmp_path):
    async with serving(tmp_path, token_file=host.tokens, tls=host.tls) as daemon:
        lease = NodeLease(node="n1", address=daemon.url, incarnation="i", boot_id="b")
        target = ClusterTarget((), "default", "here", host.files("user"), login_folder=host.folder)
        asyncio.get_running_loop().call_later(0.3, save_people, AMY, host.folder)
        async with open_daemon(lease, target) as api:
            assert await api.launches("a")


@contextlib.asynccontextmanager
async def admin_port(host):
    async def name_reader(request):
        return web.Response(text=request[READER])

    async def follow(request):
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(b"a prompt\n")
        while request.transport:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        return response

    access = read_access.ReadAccess(host.tokens, host.tls, log.get("test"), "the admin port")
    limiter = ConnectionLimiter(16, 10.0, access.tls)
    app = make_admin_app(access, limiter, lambda: "gw")
    app.add_routes([web.get(path, name_reader) for path in ("/metrics", "/stream")] + [web.get("/follow", follow)])
    listener = Listener(app, limiter, access.tls, 10.0)
    try:
        yield await listener.open(("127.0.0.1", 0), "--admin")
    finally:
        await listener.close()


async def test_a_deleted_person_reads_no_more_prompts(host):
    save_people(AMY | BOB, host.folder)
    async with admin_port(host) as url:
        content = f"{url}/stream?content=1"
        assert await ask(content, ssl=host.client("user")) == (200, "user/amy")
        assert (await ask(content, OPERATOR_TOKEN, ssl=host.client("bob")))[0] == 403
        assert (await ask(content, OPERATOR_TOKEN, ssl=host.client()))[0] == 401
        assert (await ask(f"{url}/metrics", VIEWER_TOKEN, ssl=host.client()))[0] == 200
        assert (await ask(f"{url}/metrics", ssl=host.client("daemon")))[0] == 401, "a host is no person"
        await check_cut_by_deletion(host, f"{url}/follow?content=1")
