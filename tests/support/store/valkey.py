"""Real Valkey servers on loopback: a single one, a primary and a replica behind Sentinel, or a Cluster."""

import contextlib
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from infctl.adapters.free_port import free_port
from infctl.adapters.valkey.store import ValkeyStore
from infctl.client.local.valkey import find_server
from infctl.config.sections.request_store import RequestStorePart
from infctl.store.keys import Keys
from tests.support.clients.stream_client import until
from tests.support.needs import need
from tests.support.network.certs import Authority

SERVER = find_server()  # before a test changes HOME
PASSWORD = "correct-horse"


def need_server() -> Path:
    need("" if SERVER else "no Valkey: make valkey")
    return Path(str(SERVER))


class Server:
    def __init__(self, folder: Path, lines: list[str], tls: dict[str, str]) -> None:
        self.port = free_port()
        self.folder = folder / str(self.port)
        self.folder.mkdir()
        self.flags = ["--sentinel"] if any(line.startswith("sentinel") for line in lines) else []
        common = ["bind 127.0.0.1", f"requirepass {PASSWORD}", f"port {0 if tls else self.port}"]
        if not self.flags:
            common += ['save ""', f"masterauth {PASSWORD}", "maxmemory 1gb", "repl-diskless-sync-delay 0"]
        options: dict[str, Any] = {"password": PASSWORD, "retry": Retry(NoBackoff(), 0), "protocol": 2}
        if tls:
            common += [f"tls-port {self.port}", f"tls-ca-cert-file {tls['ca']}", "tls-replication yes"]
            common += [f"tls-cert-file {tls['cert']}", f"tls-key-file {tls['key']}", "tls-cluster yes"]
            options |= {"ssl": True, "ssl_ca_certs": tls["ca"], "ssl_certfile": tls["cert"], "ssl_keyfile": tls["key"]}
        (self.folder / "server.conf").write_text("\n".join([*common, *lines, ""]))
        self.client: Any = redis.Redis("127.0.0.1", self.port, socket_timeout=30, **options)

    async def start(self) -> None:
        with open(self.folder / "log", "ab") as log:
            command = [str(need_server()), str(self.folder / "server.conf"), *self.flags]
            self.process = subprocess.Popen(command, cwd=self.folder, stdout=log, stderr=log)  # noqa: ASYNC220
        await until(self._responds, 20, f"the server in {self.folder} responds")

    def _responds(self) -> bool:
        with contextlib.suppress(redis.ConnectionError):
            return bool(self.client.ping())
        return False

    def kill(self) -> None:
        self.client.close()
        self.process.kill()
        self.process.wait(10)


class Valkey:
    """`settings` is the `requestStore` of gateway.yaml, and `env` is for the CLI. The second server is a replica."""

    def __init__(self, folder: Path, tls: bool) -> None:
        folder.mkdir(exist_ok=True)
        (folder / "password").write_text(PASSWORD + "\n")
        self.folder = folder
        self.servers: list[Server] = []
        self._tls: dict[str, str] = {}
        if tls:
            authority = self.authority = Authority(folder / "tls")
            authority.issue("valkey")
            self._tls = dict(zip(("ca", "cert", "key"), map(str, authority.files("valkey").paths), strict=True))
        self.settings = {"passwordFile": str(folder / "password"), **self._tls}
        self.env = {f"INFCTL_REQUEST_STORE_{name.upper()}": path for name, path in self._tls.items()}
        self.env["INFCTL_REQUEST_STORE_PASSWORD_FILE"] = str(folder / "password")

    def connect(self, **settings: str) -> ValkeyStore:
        target = RequestStorePart.model_validate(self.settings | settings).load()
        assert target is not None
        return ValkeyStore(*target, Keys().root)

    async def _add(self, *lines: str) -> Server:
        self.servers.append(server := Server(self.folder, list(lines), self._tls))
        await server.start()
        return server

    async def start_single(self) -> str:
        return f"://127.0.0.1:{(await self._add()).port}"

    async def start_sentinel(self) -> str:
        primary = await self._add()
        await self._add(f"replicaof 127.0.0.1 {primary.port}")
        await self._wait_for_replica()
        sentinel = await self._add(
            f"sentinel monitor requests 127.0.0.1 {primary.port} 1",
            f"sentinel auth-pass requests {PASSWORD}",
            "sentinel down-after-milliseconds requests 3000",
            "sentinel failover-timeout requests 5000",
        )
        await until(lambda: sentinel.client.sentinel_slaves("requests"), 20, "Sentinel knows the replica")
        return f"+sentinel://127.0.0.1:{sentinel.port}/requests"

    async def start_cluster(self) -> str:
        bus_ports = [free_port() for _ in range(4)]
        for port in bus_ports:
            await self._add(
                "cluster-enabled yes",
                f"cluster-port {port}",
                "cluster-node-timeout 3000",
                "cluster-require-full-coverage no",
            )
        first, replica, *others = self.servers
        for server, slots in zip((first, *others), ((0, 5000), (5001, 10000), (10001, 16383)), strict=True):
            server.client.execute_command("CLUSTER", "ADDSLOTSRANGE", *slots)
        for server in (replica, *others):
            server.client.execute_command("CLUSTER", "MEET", "127.0.0.1", first.port, bus_ports[0])

        def all_report(command: str, word: bytes) -> bool:
            return all(word in server.client.execute_command("CLUSTER", command) for server in self.servers)

        await until(lambda: all_report("INFO", b"cluster_state:ok"), 30, "the Cluster has formed")
        replica.client.execute_command("CLUSTER", "REPLICATE", first.client.execute_command("CLUSTER", "MYID"))
        await self._wait_for_replica()
        await until(lambda: all_report("NODES", b"slave"), 30, "all know the replica")
        return "+cluster://" + ",".join(f"127.0.0.1:{server.port}" for server in self.servers)

    async def _wait_for_replica(self) -> None:
        await until(lambda: self.servers[1].client.info().get("master_link_status") == "up", 30, "it replicates")


@contextlib.asynccontextmanager
async def running_valkey(folder: Path, mode: str = "single", *, tls: bool = False) -> AsyncIterator[Valkey]:
    need_server()
    valkey = Valkey(folder, tls)
    try:
        valkey.settings["url"] = ("valkeys" if tls else "valkey") + await getattr(valkey, f"start_{mode}")()
        yield valkey
    finally:
        for server in valkey.servers:
            server.kill()
