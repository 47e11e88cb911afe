"""A gateway that is replaced or drained refuses no connection and cuts no stream of an ordinary client."""

import asyncio
import json
import signal
import socket
import subprocess
from collections.abc import AsyncIterator

import aiohttp
import openai
import pytest
import pytest_asyncio

from infctl.adapters.free_port import free_ports
from infctl.domain.model import Limits
from infctl.ports.store import Delete
from infctl.store.codec import decode, encode
from infctl.store.records.gateways import GatewayRecord
from tests.faults.gateway.gateway_processes import exit_code
from tests.support.clients.openai_load import LIMITS, LONG, Engines, LongStream, engines, steady_load
from tests.support.clients.stream_client import Seen, body, come_back, until, watch
from tests.support.clusters.cluster import BIN

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(400)]


class Site:
    """The processes of the gateway `edge`, whose three ports are fixed."""

    def __init__(self, workers: Engines) -> None:
        self.workers = workers
        self.cluster = workers.cluster
        self.port, self.admin, self.peer = free_ports(3)
        self.url = f"http://127.0.0.1:{self.port}"
        self.processes: list[subprocess.Popen[bytes]] = []

    def spawn(self, *flags: str, config: str = "") -> subprocess.Popen[bytes]:
        folder = self.cluster.folder
        name = f"edge{len(self.cluster.processes)}"
        (folder / f"{name}.yaml").write_text(f"name: edge\nstateDir: {folder}/edge\n{LIMITS}{config}")
        command = [str(BIN / "infctl-gateway"), "--config", f"{name}.yaml", "--listen", f"127.0.0.1:{self.port}"]
        command += ["--admin", f"127.0.0.1:{self.admin}", "--peer", f"127.0.0.1:{self.peer}"]
        self.cluster.spawn(name, [*command, *flags])
        self.processes.append(self.cluster.processes[name])
        return self.processes[-1]

    async def start(self, *flags: str, config: str = "") -> subprocess.Popen[bytes]:
        before = {record.incarnation for record in (await self.records()).values()}
        process = self.spawn("--replace", *flags, config=config)

        async def serves() -> bool:
            record = (await self.records()).get("edge")
            if record is None or record.incarnation in before:
                return False
            return bool((await self.cluster.get(f"{record.stats['admin']}/v1/status"))["routable"])

        await until(serves, 60, "the new process serves", every=0.1)
        return process

    async def records(self) -> dict[str, GatewayRecord]:
        listed = await self.cluster.store.range(self.cluster.keys.gateway("edge"))
        return {record.gateway: record for record in (decode(GatewayRecord, kv.value) for kv in listed.kvs)}

    async def phases(self) -> list[str]:
        items = json.loads((await self.cluster.cli("get", "gateways", "-o", "json"))[1])["items"]
        return [gateway["status"]["phase"] for gateway in items if gateway["metadata"]["name"].startswith("edge")]

    async def ready(self) -> int:
        async with aiohttp.ClientSession() as http, http.get(f"{self.url}/ready") as response:
            return response.status


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def workers(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Engines]:
    async with engines(tmp_path_factory.mktemp("restart")) as workers:
        yield workers


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def expected(workers: Engines) -> str:
    return await LongStream(workers.cluster.url).task


@pytest_asyncio.fixture(loop_scope="module")
async def site(workers: Engines, expected: str) -> AsyncIterator[Site]:
    await workers.hold()
    yield (site := Site(workers))
    await workers.hold(0)
    for process in site.processes:
        process.terminate()
        await exit_code(process)
    # a process waits only a second for its lease's revocation, and the next test would see its record
    await workers.cluster.store.txn([], [Delete(workers.cluster.keys.gateway("edge"), prefix=True)])


async def test_two_restarts_and_a_failed_start_under_load_fail_no_request(site: Site, expected: str) -> None:
    first = await site.start()
    async with steady_load(site.url) as load:
        streams = [await LongStream(site.url).started()]
        with socket.create_server(("127.0.0.1", 0)) as taken:
            assert await exit_code(site.spawn("--replace", "--admin", f"127.0.0.1:{taken.getsockname()[1]}")) == 6
        assert await exit_code(site.spawn()) == 6, "without --replace, the port is taken"
        await load.serves_more()
        second = await site.start()
        streams.append(await LongStream(site.url).started())
        await site.start()
        await load.serves_more()

        assert await site.phases() == ["Ready", "Replaced", "Replaced"]
        assert (await site.cluster.get(f"http://127.0.0.1:{site.admin}/v1/status"))["gateway"] == "edge"
        await site.workers.hold(0)
        assert [await stream.task for stream in streams] == [expected] * 2
        assert [await exit_code(first), await exit_code(second)] == [0, 0]
        await load.serves_more()

    async def alone() -> bool:
        return list(await site.records()) == ["edge"]

    await until(alone, 60, "the old processes' records are gone", every=0.1)


async def test_replaced_process_fails_over_resumes_and_cancels(site: Site, expected: str) -> None:
    cluster = site.cluster
    old = await site.start()
    moved = await LongStream(site.url).started()
    cancelled = await LongStream(site.url).started()
    seen = Seen()
    reader = asyncio.create_task(watch(site.url, body(tokens=LONG), seen, headers={"x-infctl-resume": "on"}))
    await until(lambda: seen.mark, 60, "a token")
    await site.start()
    (name,) = set(await site.records()) - {"edge"}

    async with aiohttp.ClientSession() as http, http.delete(f"{site.url}/v1/streams/{cancelled.id}") as response:
        assert (await response.json())["state"].startswith("CANCEL")
    with pytest.raises((openai.APIError, AssertionError)):
        await cancelled.task

    reader.cancel()
    await asyncio.gather(reader, return_exceptions=True)
    seen.status = 0
    resumed = asyncio.create_task(come_back(site.url, seen))
    await until(lambda: seen.status or resumed.done(), 60, "the client is back before its stream can end")
    record = await cluster.stream(moved.id)
    assert record is not None and record.owner == name
    (await cluster.rank(record.group, 0)).kill()
    await site.workers.hold(0)
    assert await moved.task == expected
    assert ((await resumed).text, seen.broken, seen.error) == (expected, [], None)
    assert await exit_code(old) == 0
    ended = await cluster.stream(moved.id)
    relayed = await cluster.stream(seen.stream)
    assert ended is not None and ended.migrations > 0
    assert relayed is not None and (relayed.owner, relayed.term) == (name, record.term), "it was not taken over"


async def test_idle_connection_is_served_once_more(site: Site) -> None:
    old = await site.start()
    reader, writer = await asyncio.open_connection("127.0.0.1", site.port)
    writer.write(request := b"GET /health HTTP/1.1\r\nhost: x\r\n\r\n")
    assert b"close" not in await reader.readuntil(b"}")
    await site.start()
    writer.write(request.replace(b"health", b"ready"))
    response = (await reader.read()).lower()
    writer.close()
    assert response.startswith(b"http/1.1 200") and b"connection: close" in response
    assert await exit_code(old) == 0


async def test_a_restart_may_change_addresses_and_ends_streams_at_its_deadline(site: Site) -> None:
    old = await site.start(config="restartGraceSeconds: 1\n")
    stream = await LongStream(site.url).started()
    site.admin, site.peer = site.peer, site.admin
    await site.start("--share-port")
    with pytest.raises(openai.APIError, match="shutting down"):
        await stream.task
    assert await exit_code(old) == 0
    assert await site.ready() == 200


async def test_a_drain_fails_readiness_keeps_serving_and_outlasts_a_restart(site: Site, expected: str) -> None:
    cli = site.cluster.cli
    await site.start()
    stream = await LongStream(site.url).started()
    code, _, err = await cli("drain", "gateway/edge", "--dry-run")
    assert (code, await site.ready()) == (0, 200) and "drain gateway/edge: " in err

    async with steady_load(site.url) as load:
        code, _, err = await cli("drain", "gateway/edge", "--deadline", "1s", "--yes")
        assert (code, await site.ready()) == (4, 503) and "in flight at the deadline" in err
        await load.serves_more()
    await site.start()
    assert await site.ready() == 503

    drain = asyncio.create_task(cli("drain", "gateway/edge", "--yes"))

    async def waits_for_the_old_process() -> bool:
        return any(b"1 request in flight" in kv.value and b'"running"' in kv.value for kv in await intents())

    async def intents():
        return (await site.cluster.store.range(site.cluster.keys.intents)).kvs

    await until(waits_for_the_old_process, 60, "the drain reports the stream", every=0.1)
    assert await site.phases() == ["Draining", "Replaced"] and not drain.done()
    await site.workers.hold(0)
    assert await stream.task == expected
    assert (await drain)[:2] == (0, "gateway/edge drained\n")
    assert (await cli("wait", "gateway/edge", "--for", "drained"))[0] == 0

    assert (await cli("undrain", "gateway/edge"))[:2] == (0, "gateway/edge undrained\n")
    assert await site.ready() == 200


async def test_a_drain_waits_for_a_request_that_is_still_being_uploaded(site: Site) -> None:
    cli = site.cluster.cli
    await site.start()
    await site.workers.hold(0)
    may_finish = asyncio.Event()

    async def slow_body() -> AsyncIterator[bytes]:
        yield json.dumps(body(tokens=3)).encode()
        while not may_finish.is_set():
            await asyncio.sleep(0.2)
            yield b" "

    async def is_draining() -> bool:
        return await site.phases() == ["Draining"]

    async with aiohttp.ClientSession(headers={"content-type": "application/json"}) as http:
        upload = asyncio.ensure_future(http.post(f"{site.url}/v1/completions", data=slow_body()))
        code, out, err = await cli("drain", "gateway/edge", "--deadline", "1s", "--yes")
        assert code == 4 and "1 request in flight" in out + err
        await until(is_draining, 30, "its record counts the request")
        may_finish.set()
        response = await upload
        assert response.status == 200 and b"[DONE]" in await response.read()
    assert (await cli("wait", "gateway/edge", "--for", "drained"))[0] == 0
    assert (await cli("undrain", "gateway/edge"))[0] == 0


async def test_a_drain_that_nobody_would_execute_is_refused(workers: Engines) -> None:
    cluster = workers.cluster
    record = GatewayRecord(gateway="other", incarnation="i", url="", drained=False, replaced_by="x")
    lease = (await cluster.store.grant(120)).id
    await cluster.store.put(cluster.keys.gateway("other"), encode(record), lease=lease)
    code, _, err = await cluster.cli("drain", "gateway/other", "--yes")
    await cluster.store.revoke(lease)
    assert code == 6 and "has been replaced" in err


async def test_an_undrain_cancels_a_drain(site: Site) -> None:
    await site.start()
    stream = await LongStream(site.url).started()
    drain = asyncio.create_task(site.cluster.cli("drain", "gateway/edge", "--yes"))

    async def drained() -> bool:
        return await site.ready() == 503

    await until(drained, 60, "readiness fails", every=0.1)
    assert (await site.cluster.cli("undrain", "gateway/edge"))[0] == 0
    code, _, err = await drain
    assert (code, await site.ready()) == (1, 200) and "cancelled by an undrain" in err
    await site.workers.hold(0)
    await stream.task


@pytest.mark.long
async def test_a_new_process_without_etcd_leaves_the_ports_to_the_old_one(site: Site) -> None:
    await site.start()
    async with steady_load(site.url) as load:
        flags = ("--endpoints", f"127.0.0.1:{free_ports(1)[0]}", "--snapshot-max-age", "0")
        assert await exit_code(site.spawn("--replace", *flags)) == 1
        await load.serves_more()


@pytest.mark.long
async def test_replaced_process_streams_are_no_orphans(site: Site, expected: str) -> None:
    await site.start()
    stream = await LongStream(site.url).started()
    await site.start()
    await asyncio.sleep(Limits().resume_window + 10)
    await site.workers.hold(0)
    assert await stream.task == expected
    assert not await site.cluster.events("stream.orphan-aborted")


async def test_drain_and_undrain_wait_for_a_gateway_to_register_again(site: Site) -> None:
    process = await site.start()
    cluster = site.cluster
    for arguments, status in ((("drain", "--yes"), 503), (("undrain",), 200)):
        process.send_signal(signal.SIGSTOP)
        try:
            while await site.phases():  # its last write may still be on its way
                await cluster.store.txn([], [Delete(cluster.keys.gateway("edge"))])  # as when its lease expires
            command = asyncio.create_task(cluster.cli(*arguments, "gateway/edge"))
            # A command that starts later takes as long to reach etcd, however slow the machine is.
            assert await site.phases() == []
            cluster.etcd.freeze()
            await asyncio.sleep(6)  # longer than the command waits for a gateway
            cluster.etcd.thaw()
            await asyncio.wait([command], timeout=0.5)
        finally:
            process.send_signal(signal.SIGCONT)
        result = await command
        assert result[0] == 0, result
        assert await site.ready() == status
