"""Load queries and aborts sent to engines. Every call has a timeout."""

import asyncio
from collections.abc import Callable

import aiohttp
import msgspec
import structlog

from infctl_daemon.gateway.routing.engine_load import EngineLoad
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.upstream.connect_error import OwnTrouble, raise_if_own
from infctl_daemon.runtime.tasks import TaskSet

log = structlog.get_logger()
ABORT_TIMEOUT = 1.5  # less than the 2 s for which a cancelled request waits for it


class _Loads(msgspec.Struct):
    loads: list[EngineLoad]


_loads_decoder = msgspec.json.Decoder(_Loads)


class EngineClient:
    """Authenticates to each launch with that launch's key."""

    def __init__(self, table: RoutingTable, http: aiohttp.ClientSession) -> None:
        self.on_abort: Callable[[str], None] = lambda launch: None
        self._table = table
        self._http = http
        self._tasks = TaskSet()

    async def loads(self, launch: str, timeout: float) -> list[EngineLoad]:
        """Return the load of each of a launch's schedulers, or [] on an error or timeout."""
        try:
            return await self.probe(launch, timeout)
        except OwnTrouble:
            return []

    async def probe(self, launch: str, timeout: float) -> list[EngineLoad]:
        """As `loads`, for a caller that holds [] against the launch. Raises OwnTrouble."""
        record = self._table.record(launch)
        if record is None:
            return []
        headers = {"authorization": f"Bearer {self._table.api_key(launch)}"}
        limit = aiohttp.ClientTimeout(total=timeout)
        try:
            async with self._http.get(f"{record.url}/v1/loads", headers=headers, timeout=limit) as response:
                return _loads_decoder.decode(await response.read()).loads
        except (aiohttp.ClientError, TimeoutError, OSError, msgspec.MsgspecError, ValueError) as error:
            raise_if_own(error)
            return []

    def abort(self, launch: str, rid: str, settled: Callable[[], None]) -> None:
        """Abort `rid` on the engine; `settled` is called after the response or a timeout."""
        record = self._table.record(launch)
        if record is None or self._table.fault_of(launch) is not None:
            asyncio.get_running_loop().call_soon(settled)
            return
        self.on_abort(launch)
        self._tasks.start(self._abort(record.url, self._table.admin_key(launch), rid, settled))

    async def _abort(self, url: str, key: str, rid: str, settled: Callable[[], None]) -> None:
        limit = aiohttp.ClientTimeout(total=ABORT_TIMEOUT)
        headers = {"authorization": f"Bearer {key}"}
        try:
            async with self._http.post(f"{url}/abort_request", json={"rid": rid}, headers=headers, timeout=limit):
                pass
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            log.debug("abort.failed", rid=rid, why=str(error))
        settled()
