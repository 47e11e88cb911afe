"""Starts, reaches, kills and waits for the gateways of a cluster."""

import asyncio
import json
import subprocess

import httpx

from infctl.adapters.free_port import free_ports
from infctl.store.codec import decode
from infctl.store.records.cluster import StreamRecord
from infctl.store.records.gateways import GatewayRecord
from tests.support.clients.openai_load import HELD_AT, LIMITS, LONG
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import BIN, Cluster


def connect(cluster):
    return httpx.AsyncClient(base_url=cluster.url, trust_env=False, timeout=120)


async def exit_code(process: subprocess.Popen[bytes]) -> int:
    await until(lambda: process.poll() is not None, 60, "the process exits")
    return process.returncode


def kill(cluster: Cluster, process: str) -> None:
    cluster.processes[process].kill()
    cluster.processes[process].wait(5)


async def is_routing(cluster: Cluster, admin: str) -> bool:
    """By its own listener: that of clients may be shared."""
    return bool((await cluster.get(admin + "/v1/status"))["routable"])


async def wait_until_journalled(cluster: Cluster, gateway: str, streams: int = 1) -> None:
    """Wait until so many running streams of a gateway could be taken over. Tokens do not wait for etcd."""

    async def stored() -> bool:
        records = [decode(StreamRecord, kv.value) for kv in (await cluster.store.range(cluster.keys.streams)).kvs]
        owned = [record for record in records if (record.owner, record.state) == (gateway, "DECODING")]
        prompts = [
            await cluster.store.get(cluster.keys.prompt(f"{record.parent}00" if record.parent else record.stream))
            for record in owned
        ]
        return len(owned) >= streams and all(prompts)

    await until(stored, 20, f"the streams of {gateway} are in etcd")


class Service:
    def __init__(self, sims, name):
        self.sims = sims
        self.cluster = sims.cluster
        self.name = name
        self.ports = free_ports(2)
        self.url, self.admin = (f"http://127.0.0.1:{port}" for port in self.ports)
        self.config = self.cluster.folder / f"{name}.yaml"
        self.config.write_text(f"name: {name}\nworkers: 2\nstateDir: {self.cluster.folder}/{name}\n{LIMITS}")

    def spawn(self, *flags):
        self.log_name = f"{self.name}{len(self.cluster.processes)}"
        ports = ("--listen", f"127.0.0.1:{self.ports[0]}", "--admin", f"127.0.0.1:{self.ports[1]}")
        self.cluster.spawn(self.log_name, [str(BIN / "infctl-gateway"), "--config", str(self.config), *ports, *flags])
        return self.cluster.processes[self.log_name]

    async def start(self, *flags):
        self.process = self.spawn("--replace", *flags)
        await until(lambda: "gateway.listening" in self.cluster.log(self.log_name), 120, "it listens")
        return self.process

    async def wait_for_workers(self, without=0):
        """Return the pids by name, once two workers route to both groups."""

        async def read_pids():
            status = await self.cluster.get(f"{self.admin}/v1/status")
            pids = {name: worker["pid"] for name, worker in status.get("workers", {}).items()}
            return len(pids) == len(status.get("routable", ())) == 2 and without not in pids.values() and pids

        return await until(read_pids, 120, "two workers serve", every=0.1)

    async def wait_for_reports(self, streams):
        async def have_reported():
            listed = await self.cluster.store.range(self.cluster.keys.gateway(self.name))
            return sum(decode(GatewayRecord, kv.value).streams for kv in listed.kvs) == streams

        await until(have_reported, 60, "the records count the streams", every=0.1)

    async def list_statuses(self, verb="get"):
        items = json.loads((await self.cluster.cli(verb, "gateways", "-o", "json"))[1])["items"]
        return {item["metadata"]["name"]: item["status"] for item in items if self.name in item["metadata"]["name"]}

    async def hold_stream(self, **headers):
        seen = Seen()
        task = asyncio.create_task(watch(self.url, body(tokens=LONG), seen, headers=headers))
        await until(lambda: len(seen.ids) >= HELD_AT - 1 or task.done(), 60, "the stream is held")
        assert seen.status == 200, seen.error
        return seen, task

    async def send_burst(self, key, tokens=1):
        answers = [watch(self.url, body(tokens=tokens), headers={"x-api-key": key}) for _ in range(8)]
        return sorted(seen.status for seen in await asyncio.gather(*answers))

    async def read_readiness(self):
        return {answer["ready"] for answer in await asyncio.gather(*map(self.cluster.get, [f"{self.url}/ready"] * 8))}
