"""Inject every fault at every moment of a request, on real processes, and check what the client received.

INFCTL_MATRIX=all runs every request kind too. After each migration, the gateway is fed a bogus token from the old
worker: a client that sees it received a frame of a fenced epoch.
"""

import asyncio
import contextlib
import os
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import aiohttp
import psutil
import pytest
import pytest_asyncio

from infctl.adapters.free_port import free_ports
from infctl.store.codec import decode
from infctl.store.records.cluster import Secret, StreamRecord
from infctl_daemon.engine.sim.model import write_model
from tests.matrix.cells import Cell, End, Fault, Kind, Moment, cells, orders, promised, stays_on_slow_worker
from tests.matrix.history import LONG, History, ask
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import Cluster, running
from tests.support.fakes import sabotage

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(240)]

GROUPS = ("a", "b", "c")
SIM: tuple[str, ...] = (
    "--sim-decode-seconds",
    "0.025",
    "--sim-prefill-rate",
    str(2 * LONG),
    "--sim-load-seconds",
    "0.1",
)
SIM += ("--enable-strict-thinking",)
SIM += ("--disable-radix-cache",)  # a prompt costs its time whenever it comes
GATEWAY = (sys.executable, str(Path(sabotage.__file__)), "late-frames")
QUICK = {
    "restart": {"firstDelaySeconds": 0.2, "maxDelaySeconds": 0.3, "attempts": 1000},
    "health": {"hangSeconds": 15, "warmup": False},
}
CELLS = list(cells(os.environ.get("INFCTL_MATRIX", "each")))
STALLING_FAULTS = (Fault.FREEZE_RANK, Fault.CRAWL)


@dataclass
class MatrixCluster:
    """The cluster, what each request answers when nothing breaks, and which groups were hurt."""

    cluster: Cluster
    admin: dict[str, int]
    expected: dict[tuple[Kind, bool], History]
    above: dict[str, int] = field(default_factory=dict)  # the generation that ended
    order: list[str] = field(default_factory=lambda: list(GROUPS))

    @classmethod
    async def create(cls, cluster: Cluster, admin: dict[str, int]) -> MatrixCluster:
        whole = {replace(cell.kind, stream=True) for cell in CELLS}
        expected = {}
        for stateful in (False, True):  # all long prompts at once would look like a stall
            undisturbed = [(kind, long) for kind in whole if kind.stateful == stateful for long in (False, True)]
            answers = await asyncio.gather(*(ask(cluster.url, kind, long=long) for kind, long in undisturbed))
            expected |= zip(undisturbed, answers, strict=True)
        return cls(cluster, admin, expected)

    async def wait_until_ready(self, count: int) -> list[str]:
        """`count` groups that can take requests, the one that was hurt longest ago first."""

        async def find_ready() -> list[str] | None:
            status: dict[str, Any] = await self.cluster.get(self.cluster.admin + "/v1/status")
            groups = []
            for group in self.order:
                endpoint = await self.cluster.endpoint(group)
                if endpoint and endpoint.launch in status["routable"] and endpoint.state == "ready":
                    groups += [group] if endpoint.generation > self.above.get(group, 0) else []
            return groups[:count] if len(groups) >= count else None

        groups: list[str] = await until(find_ready, 40, f"{count} groups are well", every=0.05)
        # a completed request closes a circuit that earlier cells have opened
        await asyncio.gather(*(watch(self.cluster.url, body(tokens=1), group=group) for group in groups))
        return groups

    async def order_fault(self, group: str, fault: dict[str, Any], after: float = 0.0) -> None:
        await asyncio.sleep(after)
        url = f"http://127.0.0.1:{self.admin[group]}/fault"
        async with aiohttp.ClientSession() as http, http.post(url, json=fault) as answer:
            assert answer.status == 200, await answer.text()

    async def engine(self, group: str) -> aiohttp.ClientSession:
        """A way to the engine itself, past the gateway."""
        endpoint = await self.cluster.endpoint(group)
        kv = await self.cluster.store.get(self.cluster.keys.secret(group))
        assert endpoint and kv
        headers = {"authorization": f"Bearer {decode(Secret, kv.value).api_key}"}
        return aiohttp.ClientSession(endpoint.url, headers=headers, timeout=aiohttp.ClientTimeout(total=20))

    async def count_requests(self, group: str) -> int:
        """Requests, by the engine's own count."""
        async with await self.engine(group) as http, http.get("/v1/loads") as answer:
            loads = (await answer.json())["loads"]
        return sum(load["num_running_reqs"] + load["num_waiting_reqs"] for load in loads)

    async def occupy(self, group: str) -> asyncio.Task[None]:
        """The engine is busy with a long prompt of somebody else: what comes now waits in its queue."""
        http = await self.engine(group)

        async def fill() -> None:
            request = {"input_ids": [9] * LONG, "sampling_params": {"max_new_tokens": 1, "temperature": 0}}
            with contextlib.suppress(aiohttp.ClientError):
                async with http, http.post("/generate", json=request) as answer:
                    await answer.read()

        task = asyncio.create_task(fill())
        await asyncio.sleep(0.05)
        return task

    async def record(self, history: History) -> StreamRecord:
        async def ended() -> StreamRecord | None:
            record = await self.cluster.stream(history.stream)
            return record if record is not None and record.state in ("COMPLETED", "FAILED", "CANCELLED") else None

        record: StreamRecord = await until(ended, 10, f"the record of {history.stream} has an end")
        return record


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def matrix(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[MatrixCluster]:
    admin = dict(zip(GROUPS, free_ports(len(GROUPS)), strict=True))
    own = {group: ("--sim-admin-port", str(port)) for group, port in admin.items()}
    pool = {"routing": "least-loaded"}  # the cells steer each replay to their second group by load
    write_model((folder := tmp_path_factory.mktemp("matrix")) / "model", vision=True)
    async with running(folder, GROUPS, sim=SIM, own=own, pool=pool, gateway=GATEWAY, **QUICK) as cluster:
        yield await MatrixCluster.create(cluster, admin)


@pytest.mark.parametrize("cell", CELLS, ids=str)
async def test_the_answer_is_whole(matrix: MatrixCluster, cell: Cell) -> None:
    cluster = matrix.cluster
    fault_orders = orders(cell.fault, cell.moment)
    first, second, *rest = await matrix.wait_until_ready(1 + len(fault_orders))
    targets = [first, second][: len(fault_orders)]
    before = {group: await cluster.endpoint(group) for group in targets}
    mains = [(await cluster.tree(group))[0] for group in targets]
    long = cell.moment in (Moment.PREFILL, Moment.MIGRATION)
    busy: list[asyncio.Task[Any]] = []
    try:
        for order in fault_orders:
            for fault in order.faults():
                await matrix.order_fault(second if order.second else first, fault)
        if rest:  # where the stream goes first: the least loaded one
            load = Seen()
            busy.append(asyncio.create_task(watch(cluster.url, body(tokens=3000), load, group=rest[0])))
            await until(lambda: load.ids, 20, f"{rest[0]} is busy")
        if cell.moment is Moment.QUEUED:
            busy.append(await matrix.occupy(first))
        if stays_on_slow_worker(cell):
            busy.append(asyncio.create_task(matrix.order_fault(targets[-1], {"kind": "clear"}, after=4.0)))
        history = await ask(cluster.url, cell.kind, long=long, group=first)
    finally:
        for task in busy:
            task.cancel()
        await asyncio.gather(*busy, return_exceptions=True)
        for group in targets:  # what has not struck must not strike the next cell
            with contextlib.suppress(aiohttp.ClientError):
                await matrix.order_fault(group, {"kind": "clear"})
        matrix.order = [group for group in matrix.order if group not in targets] + targets
        if cell.fault in STALLING_FAULTS:  # its daemon ends it too, or finds it well again
            with contextlib.suppress(psutil.NoSuchProcess):
                mains[-1].kill()
        if cell.fault in (*STALLING_FAULTS, Fault.KILL_RANK, Fault.KILL_GROUP):
            ended = before[targets[-1]]
            assert ended
            matrix.above[targets[-1]] = ended.generation
    await check_guarantees(matrix, cell, history, matrix.expected[replace(cell.kind, stream=True), long])


async def test_no_request_is_left_over(matrix: MatrixCluster) -> None:
    """Every attempt that was given up has reached its engine's end."""

    async def idle() -> bool:
        status = await matrix.cluster.get(matrix.cluster.admin + "/v1/status")
        return status["streams"] == 0 and not sum([await matrix.count_requests(group) for group in GROUPS])

    await matrix.wait_until_ready(len(GROUPS))
    await until(idle, 10, "no stream, and nothing that runs or waits on any engine")


async def check_guarantees(matrix: MatrixCluster, cell: Cell, history: History, expected: History) -> None:
    """Fails with all that the client and the gateway have to say."""
    promise = promised(cell)
    record = await matrix.record(history)
    problems = list(history.broken)
    if not (contract := history.headers.get("x-infctl-recovery", "")).startswith(cell.kind.contract):
        problems.append(f"what was promised: {contract}")
    end = history.error["type"] if history.error else End.WHOLE
    if end not in promise.ends:
        problems.append(f"its end: {history.error or end}, not {' or '.join(promise.ends)}")
    for name in ("ids", "text", "finish", "usage", "done") if end == End.WHOLE else ():
        if (actual := getattr(history, name)) != (wanted := getattr(expected, name)):
            problems.append(f"{name}: {actual!r}, not {wanted!r}")
    if end != End.WHOLE and (history.done or history.ids != expected.ids[: len(history.ids)]):
        problems.append(
            f"ids before the error: {history.ids!r}, not the beginning of {expected.ids!r}; done: {history.done}"
        )
    if len(history.response_ids) > 1:
        problems.append(f"answers by the names {history.response_ids}")
    if record.attempt < promise.attempts:
        problems.append(f"{record.attempt} attempts: the fault did not strike")
    if cell.kind.stream and history.silence > promise.silence:
        problems.append(f"silent for {history.silence:.1f} s")
    if problems:
        events = [e for e in await matrix.cluster.events() if e.subject == f"stream/{history.stream}"]
        event_lines = "\n".join(f"  {e.at} {e.kind}: {e.message}" for e in events)
        pytest.fail(
            f"{cell}\n" + "\n".join(problems) + f"\nclient:\n{history.written()}\nevents:\n{event_lines}\n{record}",
            pytrace=False,
        )
