"""Client for a gateway's read-only API, whose address is in the gateway's record."""

from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager
from typing import ClassVar

import msgspec

from infctl.client.api.base import ReadApi, open_http
from infctl.client.connect import ClusterTarget, actor
from infctl.domain.errors import InfctlError
from infctl.store.records.gateways import GatewayRecord
from infctl.view.streams.gateway_models import StreamInfo, StreamInfoList, StreamUpdate

MAX_BYTES = 64 << 20
MAX_IDS = 200  # more do not fit into a request line
FOLLOW_TIMEOUT_S = 15.0  # a followed stream sends an update at least every 5 s


class GatewayApi(ReadApi):
    """One gateway's API. All methods raise NotFound, PermissionDenied or InfctlError (GatewayUnreachable)."""

    __slots__ = ()
    KIND: ClassVar[str] = "gateway"
    NAME_HEADER: ClassVar[str] = "x-infctl-gateway"

    async def streams(self, stream_id: str, *, content: bool = False) -> list[StreamInfo]:
        """Return a stream, or all streams of a request. The gateway records who reads `content`."""
        query = "?content=1" if content else ""
        return (await self.fetch(f"/v1/streams/{stream_id}{query}", StreamInfoList, max_bytes=MAX_BYTES)).streams

    async def glance(self, streams: Collection[str]) -> dict[str, StreamUpdate]:
        """Return the status of those streams that run on this gateway; of all its streams if they are many."""
        query = f"?ids={','.join(streams)}" if len(streams) <= MAX_IDS else ""
        return await self.fetch(f"/v1/streams{query}", dict[str, StreamUpdate], max_bytes=MAX_BYTES)

    async def follow(self, stream: str, *, content: bool = False) -> AsyncIterator[StreamUpdate]:
        """Yield the stream's status at each change until it ends on this gateway."""
        query = "?content=1" if content else ""
        async with self.get(f"/v1/streams/{stream}/follow{query}", FOLLOW_TIMEOUT_S) as response:
            async for line in response.aiter_lines():
                try:
                    yield msgspec.json.decode(line, type=StreamUpdate)
                except (msgspec.MsgspecError, UnicodeDecodeError) as error:
                    raise self.unreachable(f"returned an invalid response: {error}") from None

    def unreachable(self, problem: str) -> InfctlError:
        return InfctlError(
            f"the read API of {self.address} at {self.url} {problem}",
            reason="GatewayUnreachable",
            hint="it listens on loopback only; run infctl on that host, or set admin in its gateway.yaml"
            if self.is_local
            else "check that the gateway's admin address is reachable from here",
        )


@asynccontextmanager
async def open_gateway(record: GatewayRecord, cluster_target: ClusterTarget) -> AsyncIterator[GatewayApi]:
    """Connect to the gateway that wrote this record. Raises ConfigError."""
    url = str(record.stats.get("admin", ""))
    async with open_http(url, cluster_target, {"x-infctl-actor": actor()}) as http:
        yield GatewayApi(record.worker_of or record.gateway, url, http)
