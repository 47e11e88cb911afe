"""Steady load from an ordinary client, which neither retries nor resumes, and an operator who uses only the CLI."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from typing import Any

from infctl.store.codec import decode
from infctl.store.records.cluster import EndpointRecord
from infctl_daemon.engine.sim.model import write_model
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import Cluster
from tests.support.engines.engine_env import ENGINE_ENV

PROMPTS = ("The worker streams", "A lease expires")
SHORT = 3  # tokens
POOL = "pool/tiny"
WAIT_S = 600.0


@dataclass
class Load:
    """`results` holds the prompt, the requested tokens and the response of each request that has ended."""

    results: list[tuple[str, int, Seen]] = field(default_factory=list)
    running: list[Seen] = field(default_factory=list)

    @property
    def moved(self) -> int:
        return sum(seen.recomputed > 0 for _, _, seen in self.results)


class Operator:
    """Keeps the document of `pool/tiny`. `outputs` holds an uninterrupted answer to each prompt, by model path."""

    def __init__(self, cluster: Cluster, tokens: int = 80, streams: int = 6) -> None:
        self.cluster = cluster
        self.tokens = tokens
        self.streams = streams
        self.outputs: dict[str, dict[str, list[int]]] = {}
        self.template: dict[str, Any] = {
            "engine": "sim",
            "modelPath": self.weights("first"),
            "maxRunning": 64,
            "maxQueued": 64,
            "engineArgs": [],
            "env": ENGINE_ENV,
            "health": {"warmup": False},
            "drain": {"handOverSeconds": 0.2},
            "restart": {"firstDelaySeconds": 0.2, "maxDelaySeconds": 0.5},
        }
        self.spec: dict[str, Any] = {
            "model": "tiny",
            "replicas": 2,
            "template": self.template,
            "placement": {"useGpus": False},
            "rollout": {"minHealthySeconds": 0.5},
        }

    def weights(self, name: str) -> str:
        """Write a model whose revision, and so its output, depends on `name`."""
        write_model(folder := self.cluster.folder / name)
        (folder / "model.safetensors").write_text(name)
        return str(folder)

    async def infctl(self, *arguments: str, code: int = 0) -> str:
        exit_code, out, err = await self.cluster.cli(*arguments, timeout=WAIT_S)
        assert exit_code == code, f"infctl {' '.join(arguments)} exited with {exit_code}:\n{out}{err}"
        return out + err

    async def apply(self) -> None:
        document = {"apiVersion": "infctl/v1", "kind": "Pool", "metadata": {"name": "tiny"}, "spec": self.spec}
        (file := self.cluster.folder / "pool.yaml").write_text(json.dumps(document))
        await self.infctl("apply", "-f", str(file), "--yes")

    async def roll_out(self, code: int = 0) -> str:
        """Apply the document and follow the rollout to its end; return what `rollout status` printed."""
        await self.apply()
        return await self.infctl("rollout", "status", POOL, code=code)

    async def start(self) -> Operator:
        await self.roll_out()
        await self.learn_outputs()
        return self

    async def learn_outputs(self) -> None:
        await self.cluster.ready(*await self.endpoints())
        answers = await asyncio.gather(*(watch(self.cluster.url, body(prompt, self.tokens)) for prompt in PROMPTS))
        assert [(len(seen.ids), seen.recomputed) for seen in answers] == [(self.tokens, 0)] * len(PROMPTS)
        self.outputs[self.template["modelPath"]] = {p: seen.ids for p, seen in zip(PROMPTS, answers, strict=True)}

    async def endpoints(self) -> dict[str, EndpointRecord]:
        listed = await self.cluster.store.range(self.cluster.keys.endpoints)
        return {(endpoint := decode(EndpointRecord, kv.value)).group: endpoint for kv in listed.kvs}

    async def launches(self) -> set[str]:
        return {endpoint.launch for endpoint in (await self.endpoints()).values()}

    async def until(self, condition: Callable[[list[EndpointRecord]], object], what: str) -> list[EndpointRecord]:
        """Wait until every endpoint is ready and they meet the condition; return them."""

        async def met() -> list[EndpointRecord]:
            endpoints = list((await self.endpoints()).values())
            return (
                endpoints if all(endpoint.state == "ready" for endpoint in endpoints) and condition(endpoints) else []
            )

        return await until(met, WAIT_S / 2, what, every=0.2)

    @contextlib.asynccontextmanager
    async def load(self) -> AsyncIterator[Load]:
        """Keep `streams` long streams and short requests going. Then check that each got the whole, right answer."""
        load = Load()
        stop = asyncio.Event()

        async def client(prompt: str, tokens: int, first: int, pause: float = 0.0) -> None:
            wanted = first
            while not stop.is_set():
                load.running.append(seen := Seen())
                await watch(self.cluster.url, body(prompt, wanted), seen, timeout=WAIT_S)
                load.results.append((prompt, wanted, seen))
                wanted = tokens
                await asyncio.sleep(pause if seen.done else 1.0)

        async with asyncio.TaskGroup() as clients:
            for n in range(self.streams):  # the first lengths differ, so that the streams never end together
                clients.create_task(client(PROMPTS[n % 2], self.tokens, self.tokens * (n + 1) // self.streams))
            clients.create_task(client(PROMPTS[0], SHORT, SHORT, 0.2))
            await until(lambda: sum(bool(seen.ids) for seen in load.running) > self.streams, 120, "the load runs")
            yield load
            stop.set()
        if self.template["modelPath"] not in self.outputs:
            await self.learn_outputs()
        failed = [(seen.status, seen.error, seen.broken) for *_, seen in load.results if seen.error or seen.broken]
        assert not failed, failed
        for prompt, tokens, seen in load.results:
            assert seen.done and seen.ids in [outputs[prompt][:tokens] for outputs in self.outputs.values()]
