"""The clients of the `moves` benchmark: streams through the gateways, and control streams straight to an engine."""

import asyncio
import itertools
import json
import random
import time
from collections.abc import Mapping, Sequence
from typing import Any
from urllib.parse import urlsplit

from bench.recovery.arrivals import Reader
from infctl.store.records.cluster import Secret
from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import Cluster

OUTPUT_TOKENS = 10_000  # 500 s of decoding, so that no stream ends during a scenario
PATIENCE_SECONDS = 180.0  # three times the longest event
ORDINARY_IDS = range(300, 500)


class Stream(Reader):
    """A reader that also notes errors, and when each migration delivered its first token."""

    def __init__(self, url: str, headers: Mapping[str, str], body: Mapping[str, Any]) -> None:
        self._url = urlsplit(url)
        self._transport: asyncio.BaseTransport | None = None
        self._is_done = False
        self.migrations: list[float] = []
        self.error = ""
        raw = json.dumps({**body, "stream": True}).encode()
        lines = [
            f"POST {self._url.path} HTTP/1.1",
            f"host: {self._url.netloc}",
            "content-type: application/json",
            f"content-length: {len(raw)}",
            "connection: close",
            *(f"{name}: {value}" for name, value in headers.items()),
        ]
        super().__init__("\r\n".join(lines).encode() + b"\r\n\r\n" + raw)

    async def send(self) -> None:
        loop = asyncio.get_running_loop()
        self._transport, _ = await loop.create_connection(lambda: self, self._url.hostname, self._url.port)

    def close(self) -> None:
        self._is_done = True
        if self._transport:
            self._transport.close()

    def data_received(self, data: bytes) -> None:
        if b": infctl migrated" in data:
            self.migrations.append(time.monotonic())
        if b'"error":' in data:
            self.error = data.decode(errors="replace")
        if b"data: [DONE]" in data:
            self._is_done = True
        super().data_received(data)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        if not self._is_done and not self.error:
            self.error = f"closed early, after {self.tail[-200:]!r}"

    def longest_gap(self, start: float, end: float) -> tuple[float, float]:
        """Return the length and the end of the longest gap that ends after `start`. An open gap lasts until `end`."""
        times = [self.sent, *(at for at in self.times if at < end), end]
        return max((after - before, after) for before, after in itertools.pairwise(times) if after > start)


class Clients:
    """Opens streams with distinct prompts, at each gateway in turn."""

    def __init__(self, cluster: Cluster, gateways: Sequence[str]) -> None:
        self._cluster = cluster
        self._gateways = itertools.cycle(gateways)
        self._random = random.Random(0)
        self.streams: list[Stream] = []

    async def through_gateway(
        self, group: str, count: int, prompt: int, tokens: int = OUTPUT_TOKENS, priority: str = "standard"
    ) -> list[Stream]:
        headers = {"x-infctl-group": group, "x-infctl-priority": priority, "x-infctl-stream-ids": "on"}
        body = {"model": "tiny", "max_tokens": tokens, "temperature": 0, "ignore_eos": True}
        streams = [
            Stream(f"{next(self._gateways)}/v1/completions", headers, {**body, "prompt": self._make_prompt(prompt)})
            for _ in range(count)
        ]
        return await self._send(streams)

    async def to_engine(self, group: str, count: int, prompt: int, tokens: int = OUTPUT_TOKENS) -> list[Stream]:
        [endpoint] = await self._cluster.ready(group)
        secret = await self._cluster.read_record(self._cluster.keys.secret(group), Secret)
        assert isinstance(secret, Secret)
        headers = {"authorization": f"Bearer {secret.api_key}"}
        body = {"sampling_params": {"max_new_tokens": tokens, "temperature": 0, "ignore_eos": True}}
        streams = [
            Stream(f"{endpoint.url}/generate", headers, {**body, "input_ids": self._make_prompt(prompt)})
            for _ in range(count)
        ]
        return await self._send(streams)

    def close(self) -> None:
        for stream in self.streams:
            stream.close()

    def _make_prompt(self, length: int) -> list[int]:
        return self._random.choices(ORDINARY_IDS, k=length)

    async def _send(self, streams: list[Stream]) -> list[Stream]:
        self.streams += streams
        await asyncio.gather(*(stream.send() for stream in streams))
        return streams


async def wait_for_frames(streams: Sequence[Stream], frames: int, since: float = 0.0) -> None:
    """Wait until each stream has closed or has this many frames after `since`. One that takes too long has failed."""

    def find_late() -> list[Stream]:
        running = [stream for stream in streams if not stream.lost]
        return [stream for stream in running if len(stream.times) < frames or stream.times[-frames] < since]

    try:
        await until(lambda: not find_late(), PATIENCE_SECONDS, "the streams flow", every=0.1, exactly=True)
    except AssertionError as error:
        for stream in find_late():
            stream.error = str(error)


def longest_pause(streams: Sequence[Stream], start: float, end: float) -> float:
    return max(stream.longest_gap(start, end)[0] for stream in streams)


def first_token_seconds(streams: Sequence[Stream]) -> list[float]:
    """Return each stream's TTFT, or its wait so far if it has no token."""
    now = time.monotonic()
    return [min(stream.times, default=now) - stream.sent for stream in streams]
