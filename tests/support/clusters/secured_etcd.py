"""A cluster whose etcd requires client certificates and gives each program its own role."""

import asyncio
import json
import os
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

from infctl.client.connect import ClusterTarget
from infctl.client.ops.auth_init import init_access
from infctl.store.roles import Role
from tests.support.clusters.cluster import Cluster
from tests.support.network.certs import Authority, answering, etcdctl, tls_etcd
from tests.support.store.etcd import BINARIES

KINDS = {"NodeConfig": "worker", "GatewayConfig": "router"}


class Renewed:
    """The certificate files that daemon and gateway are given, each its own, and their exchange."""

    def __init__(self, authority: Authority) -> None:
        self._authority = authority
        self.folder = authority.folder / "mine"
        self.folder.mkdir()
        for kind in KINDS:
            paths = {suffix: str(self.folder / f"{kind}.{suffix}") for suffix in ("cert", "key")}
            paths["ca"] = str(authority.folder / "ca.pem")
            config = {"apiVersion": "infctl/v1", "kind": kind, "etcdTls": paths}
            (self.folder / f"{kind}.yaml").write_text(json.dumps(config))

    def install(self, name: str = "") -> None:
        """Others take the place of those that are there, each at once: `name`, or those of the process."""
        for kind, user in KINDS.items():
            for suffix, extension in (("cert", "pem"), ("key", "key")):
                shutil.copy(self._authority.folder / f"{name or user}.{extension}", self.folder / "fresh")
                os.replace(self.folder / "fresh", self.folder / f"{kind}.{suffix}")

    def remove(self) -> None:
        for kind in KINDS:
            for suffix in ("cert", "key"):
                (self.folder / f"{kind}.{suffix}").unlink()


async def _enable_roles(endpoint: str, authority: Authority) -> None:
    """Set up least-privilege roles as docs/operate/etcd.md describes. A certificate's CN is the user name."""
    root = authority.files("root")
    users = {"operator": Role.ADMIN, "worker": Role.DAEMON, "router": Role.GATEWAY}
    async for _ in init_access(ClusterTarget((endpoint,), "default", "test", root), users):
        pass
    for line in ("user add root --no-password", "user grant-role root root", "auth enable"):
        await asyncio.to_thread(etcdctl, endpoint, root, *line.split())


@asynccontextmanager
async def secured(folder: Path) -> AsyncIterator[tuple[Cluster, Renewed, dict[str, str]]]:
    """An etcd that asks for certificates, and nothing else yet; the environment that makes `infctl` an operator."""
    authority = Authority(folder / "tls")
    for name in ("server", "operator", "worker", "router", "root"):
        authority.issue(name)
    authority.issue("expired", expired=True)
    files = authority.files("operator")
    renewed = Renewed(authority)
    async with tls_etcd(BINARIES[0], folder / "etcd", authority, "server") as endpoint:
        cluster = Cluster(folder, SimpleNamespace(endpoints=[endpoint]), False, files)
        cluster.daemon_flags = ["--config", str(renewed.folder / "NodeConfig.yaml")]
        cluster.gateway_flags = ["--config", str(renewed.folder / "GatewayConfig.yaml")]
        try:
            await answering(cluster.store)
            await _enable_roles(endpoint, authority)
            paths = {"CA": files.ca, "CERT": files.cert, "KEY": files.key}
            yield cluster, renewed, {f"INFCTL_ETCD_{name}": str(path) for name, path in paths.items()}
        finally:
            await cluster.close()
