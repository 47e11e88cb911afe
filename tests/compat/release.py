"""The releases that later versions stay compatible with, and a small cluster that runs one or the working tree."""

import asyncio
import contextlib
import io
import json
import os
import re
import subprocess
import sys
import tarfile
from dataclasses import dataclass
from pathlib import Path

import httpx
import psutil

from infctl.adapters.etcd import EtcdStore
from tests.support.clients.stream_client import PATIENCE, Seen, body, until, watch
from tests.support.processes.containers import remove_cgroups
from tests.support.store.etcd import BINARIES, live_etcd

TODAY = Path(__file__).parents[2]
PREFIX = "/infctl/v1/default/"
ROOT = "/cluster"  # stands in fixtures for the cluster's folder
BOOT = "00000000-0000-0000-0000-000000000000"
TOKEN = "admin-token-of-the-compatibility-tests"
JOURNALLED = {"x-infctl-resume": "on", "x-infctl-journal": "sync", "idempotency-key": "interrupted"}
REQUEST = body(tokens=300)  # three seconds on the simulator


@dataclass(frozen=True)
class Release:
    """`agent_apis`: the fixtures also cover a parsed chat, Responses, Messages and the tool ledger.

    `typer` is a version with which the release's command line runs.
    """

    version: str
    commit: str
    agent_apis: bool = True
    typer: str = "0.28.0"

    @property
    def fixtures(self):
        return Path(__file__).parent / self.version

    def fixture(self, name):
        return json.loads((self.fixtures / name).read_text())

    def export(self, folder):
        """Unpack the release and its Typer into `folder`. Return False if there is no git history that has it."""
        try:
            argv = ["git", "archive", self.commit, "infctl", "daemon", "docs"]
            archive = subprocess.run(argv, cwd=TODAY, capture_output=True, timeout=60, check=True).stdout
        except FileNotFoundError, subprocess.CalledProcessError:
            return False
        with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
            for member in filter(tarfile.TarInfo.isfile, tar):
                (folder / member.name).parent.mkdir(parents=True, exist_ok=True)
                (folder / member.name).write_bytes(tar.extractfile(member).read())
        uv = Path(sys.executable).with_name("uv")
        install = [uv, "pip", "install", "--quiet", "--no-deps", "--python", sys.executable, "--target", folder]
        subprocess.run([*install, f"typer=={self.typer}"], timeout=180, check=True)
        return True


RELEASES = (
    Release("0.1.0", "b571641", agent_apis=False),
    Release("0.2.0", "3356d7b"),
    Release("0.3.0", "938a2f2"),
    Release("0.4.0", "c97fc94"),
    Release("0.5.0", "c29525e", typer="0.37.1"),
)
LAST_RELEASE = RELEASES[-1]  # the only one that runs beside the working tree


def environment(code, home):
    """Return an environment in which Python imports infctl from `code`, and nothing is read from the user's home."""
    env = {k: v for k, v in os.environ.items() if not k.startswith(("INFCTL_", "XDG_")) or k == "INFCTL_ETCD"}
    return env | {"PYTHONPATH": f"{code}:{code}/daemon", "HOME": str(home)}


def python(code, home, *argv):
    """Run Python on `code`, and return its output."""
    env = environment(code, home)
    process = subprocess.run(
        [sys.executable, "-P", *map(str, argv)], env=env, capture_output=True, text=True, timeout=180
    )
    assert process.returncode == 0, process.stdout[-2000:] + process.stderr[-2000:]
    return process.stdout


def describe(code, home):
    return json.loads(python(code, home, Path(__file__).with_name("interface.py")))


class Cluster:
    """One node and one gateway. All code is imported through a symbolic link, so `install` is an upgrade in place."""

    def __init__(self, folder, endpoint):
        self.folder = folder
        self.store = EtcdStore([endpoint])
        self.env = environment(folder / "code", folder / "home") | {"INFCTL_ENDPOINTS": endpoint}
        self.processes = {}
        self.urls = {}
        (folder / "token").touch(0o600)
        (folder / "token").write_text(TOKEN)
        config = {"apiVersion": "infctl/v1", "kind": "GatewayConfig", "adminTokenFile": str(folder / "token")}
        (folder / "gateway.yaml").write_text(json.dumps(config))
        # on a busy machine, a restart of the daemon can outlast the default lease, which costs a generation
        config = {"apiVersion": "infctl/v1", "kind": "NodeConfig", "limits": {"leaseTtlSeconds": 60}}
        (folder / "node.yaml").write_text(json.dumps(config))

    def install(self, code):
        (self.folder / "code").unlink(missing_ok=True)
        (self.folder / "code").symlink_to(code)

    def spawn(self, name, module, *argv):
        with open(self.folder / f"{name}.log", "wb") as log:
            argv = [sys.executable, "-P", "-m", module, *map(str, argv)]
            self.processes[name] = subprocess.Popen(argv, env=self.env, stdout=log, stderr=log, start_new_session=True)

    async def stop(self, name, *, kill=False):
        process = self.processes[name]
        process.kill() if kill else process.terminate()
        await until(lambda: process.poll() is not None, PATIENCE, f"{name} exits")

    async def start_node(self):
        async def registered():
            lease = await self.record("nodes/n1/lease")
            return lease if lease and lease["incarnation"] != earlier.get("incarnation") else None

        earlier = await self.record("nodes/n1/lease") or {}
        files = ["--config", self.folder / "node.yaml", "--state-dir", self.folder / "node"]
        files += ["--run-dir", self.folder / "run"]
        self.spawn("node", "infctl_daemon.node.main", "--node", "n1", *files, "--read-api", "127.0.0.1:0")
        self.urls["node"] = (await until(registered, PATIENCE, "the daemon registers"))["address"]

    async def start_gateway(self):
        files = ["--config", self.folder / "gateway.yaml", "--state-dir", self.folder / "gateway"]
        ports = ["--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"]
        self.spawn("gateway", "infctl_daemon.gateway.main", "--name", "gw1", *files, *ports)
        log = self.folder / "gateway.log"
        line = await until(lambda: re.search(r".*gateway\.listening.*\n", log.read_text()), PATIENCE, "it listens")
        listening = json.loads(line[0])
        self.urls |= {"gateway": listening["url"], "admin": listening["admin"]}

    async def record(self, key):
        kv = await self.store.get(PREFIX + key)
        return json.loads(kv.value) if kv else None

    async def cli(self, *argv):
        """Run `infctl`, and return its exit code and output."""
        argv = [sys.executable, "-P", "-m", "infctl.cli.entry", *map(str, argv)]
        env = self.env | {"INFCTL_READ_TOKEN_FILE": str(self.folder / "token")}
        process = await asyncio.to_thread(subprocess.run, argv, env=env, capture_output=True, text=True, timeout=180)
        return process.returncode, process.stdout or process.stderr

    async def apply(self, *groups, engine_args=()):
        spec = {"pool": "tiny", "node": "n1", "engine": "sim", "modelPath": str(self.folder / "model")}
        spec |= {"maxRunning": 8, "maxQueued": 8}
        spec |= {"engineArgs": ["--sim-decode-seconds", "0.01", *engine_args]}
        # without a safe path, an engine would import today's `infctl` from the working directory
        spec |= {"env": {"PYTHONPATH": self.env["PYTHONPATH"], "PYTHONSAFEPATH": "1"}}
        documents = [("Pool", "tiny", {"model": "tiny"}), *(("Group", name, spec) for name in groups)]
        texts = ({"apiVersion": "infctl/v1", "kind": k, "metadata": {"name": n}, "spec": s} for k, n, s in documents)
        (self.folder / "specs.yaml").write_text("\n---\n".join(map(json.dumps, texts)))
        code, output = await self.cli("apply", "-f", self.folder / "specs.yaml")
        assert code == 0, output

    def write_model(self):
        python(self.folder / "code", self.folder, "-m", "infctl_daemon.engine.sim.model", self.folder / "model")

    async def launch(self, group, *, other_than=None):
        """Wait until the daemon supervises a ready launch of the group and the gateway routes to it. Return its id."""

        async def routed():
            endpoint = await self.record(f"endpoints/{group}")
            if not endpoint or endpoint["launch"] == other_than:
                return None
            with contextlib.suppress(httpx.TransportError):
                routable = (await http.get(f"{self.urls['admin']}/v1/status")).json()["routable"]
                groups = (await http.get(f"{self.urls['node']}/v1/status")).json()["groups"]
                ready = [g["launch"] for g in groups if g["phase"] == "ready"]
                return endpoint["launch"] if endpoint["launch"] in set(routable) & set(ready) else None

        async with client() as http:
            return await until(routed, PATIENCE, f"{group} is ready", every=0.1)

    def state(self, group):
        return json.loads((self.folder / "node" / "groups" / f"{group}.json").read_text())

    def kill_rank(self, group):
        (rank,) = (process for process in self.state(group)["processes"] if "scheduler" in process["title"])
        psutil.Process(rank["pid"]).kill()

    async def interrupted_stream(self):
        """Start a journalled stream, and kill the gateway in the middle of it. Return what the client has seen."""
        seen = Seen()
        reading = asyncio.create_task(watch(self.urls["gateway"], REQUEST, seen, headers=JOURNALLED))
        await until(lambda: seen.position >= 10 or reading.done(), PATIENCE, "ten tokens")
        await self.stop("gateway", kill=True)
        await asyncio.gather(reading, return_exceptions=True)
        assert 10 <= len(seen.ids) < REQUEST["max_tokens"] and seen.broken == []
        return seen


def client():
    return httpx.AsyncClient(
        headers={"authorization": f"Bearer {TOKEN}"}, timeout=PATIENCE, trust_env=False, verify=False
    )


def engines(folder):
    """Return the engine processes of the cluster in `folder`, whichever daemon started them."""
    processes = []
    for process in psutil.process_iter(["cmdline"]):
        with contextlib.suppress(psutil.NoSuchProcess):
            if str(folder / "model") in (process.info["cmdline"] or ()):
                processes += [process, *process.children(recursive=True)]
    return processes


@contextlib.asynccontextmanager
async def running(folder, code):
    """Start etcd and yield a cluster that has `code` installed, a model, and no other process yet."""
    async with live_etcd(BINARIES[-1], folder / "etcd") as etcd:
        cluster = Cluster(folder, etcd.endpoint)
        try:
            cluster.install(code)
            cluster.write_model()
            yield cluster
        finally:
            for process in cluster.processes.values():
                process.kill()
                process.wait(PATIENCE)
            for process in engines(folder):
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()
            await cluster.store.close()
            remove_cgroups(folder / "node")


def lost(written, read, path=""):
    """List the paths of the values in the JSON document `written` that `read` lacks or has changed."""
    if isinstance(written, dict) and isinstance(read, dict):
        return [p for key, value in written.items() for p in lost(value, read.get(key, ...), f"{path}.{key}")]
    if isinstance(written, list) and isinstance(read, list) and len(written) == len(read):
        return [p for pair in zip(written, read, strict=True) for p in lost(*pair, f"{path}[]")]
    return [] if written == read else [path]
