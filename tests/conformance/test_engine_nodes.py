"""One group on two nodes with one rank each. Rank 0 serves TLS.

The tests share one pair of engines and run in order. The last one kills the pair.
"""

import asyncio
import contextlib
import os
import signal
import ssl
import time
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from infctl.adapters.free_port import free_port
from infctl_daemon.engine.sim.model import write_model
from infctl_daemon.engine.tls import EngineTls
from infctl_daemon.runtime import log
from tests.conformance.engines import CONTEXT, Engine, answers, ended, launch, refuses, wait_up
from tests.conformance.streams import body, call, quiet, stream, until, wait_for_stall
from tests.support.engines.real_engine import SGLANG_MODEL
from tests.support.network.certs import HAVE_OPENSSL, Authority, shown_at

Pair = tuple[Engine, Engine]


@pytest.fixture(scope="module")
def authority(kind: str, tmp_path_factory: pytest.TempPathFactory) -> Authority:
    if not HAVE_OPENSSL:
        pytest.skip("openssl is not installed")
    issuer = Authority(tmp_path_factory.mktemp(f"{kind}-ca"))
    issuer.issue("engine")
    return issuer


@pytest.fixture(scope="module")
def engine_tls(authority: Authority) -> EngineTls:
    return EngineTls(authority.files("engine"), "127.0.0.1", authority.folder / "given", log.get("test"))


@pytest.fixture(scope="module")
def pair(
    kind: str, authority: Authority, engine_tls: EngineTls, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Pair]:
    """Node-rank 0 and node-rank 1 of one group; the second one is started first and has to wait."""
    folder = tmp_path_factory.mktemp(f"{kind}-nodes")
    model = SGLANG_MODEL
    if kind == "sim":
        model = folder / "model"
        write_model(model, context=CONTEXT)
    flags = ["--tp", "2", "--nnodes", "2", "--dist-init-addr", f"127.0.0.1:{free_port()}", "--node-rank"]
    member = launch(kind, model, Path(folder), *flags, "1")
    engine_tls.give()
    leader = launch(kind, model, Path(folder), *flags, "0", *engine_tls.flags)
    leader.trust = ssl.create_default_context(cafile=str(authority.folder / "ca.pem"))
    try:
        wait_up(leader, "/ready", {"main", "0", "detokenizer"})
        wait_up(member, "/health", {"main", "1"})
        yield leader, member
    finally:
        for engine in (leader, member):
            for pid in engine.frozen:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGCONT)
            engine.end()


async def test_member_serves_only_health_routes(pair: Pair):
    _, member = pair
    async with member.client(None) as client:
        statuses = {
            path: (await client.get(path)).status_code
            for path in ("/ping", "/health", "/health_generate", "/ready", "/v1/loads", "/model_info", "/server_info")
        }
        generate = await client.post("/generate", json=body(stream=False))
    assert statuses == {
        **dict.fromkeys(("/ping", "/health", "/health_generate"), 200),
        **dict.fromkeys(("/ready", "/v1/loads", "/model_info", "/server_info"), 404),
    }
    assert (generate.status_code, generate.json()) == (404, {"detail": "Not Found"})


async def test_tls_is_required_and_renewed_without_restart(pair: Pair, authority: Authority, engine_tls: EngineTls):
    leader, _ = pair
    for _ in range(2):  # SGLang sees the first change of a file in any case
        authority.issue("engine")
        engine_tls.give()
        renewed = (authority.folder / "engine.pem").read_text()

        async def shows(renewed: str = renewed) -> bool:
            return await shown_at(leader.port, authority) == renewed

        await until(shows, 15, "the new certificate")
    async with httpx.AsyncClient() as client:
        with pytest.raises(httpx.TransportError):
            await client.get(f"http://127.0.0.1:{leader.port}/ready")


async def test_two_nodes_equal_one_node(pair: Pair, two_ranks: Engine):
    apart = await call(pair[0], body(max_new=24, stream=False))
    alone = await call(two_ranks, body(max_new=24, stream=False))
    assert apart.json()["output_ids"] == alone.json()["output_ids"]
    assert apart.json()["text"] == alone.json()["text"]
    assert (await stream(pair[0], body(max_new=24))).ids == alone.json()["output_ids"]


async def test_sigterm_to_the_other_node_changes_nothing(pair: Pair):
    leader, member = pair

    async def on_frame(count: int) -> None:
        if count == 4:
            member.send("main", signal.SIGTERM)
            await asyncio.sleep(0.5)

    response = await stream(leader, body(max_new=24), on_frame=on_frame)
    assert response.finish == {"type": "length", "length": 24}
    assert [await answers(leader, "/ready"), await answers(member, "/health")] == [200, 200]
    assert not await ended(member)


async def test_frozen_member_rank_stops_heartbeat(pair: Pair):
    leader, member = pair
    await quiet(leader)
    observed: dict[str, object] = {}

    async def on_frame(count: int) -> None:
        if count != 6:
            return
        member.send("1", signal.SIGSTOP)
        observed["running"] = (await wait_for_stall(leader))["num_running_reqs"]
        observed["leader"] = await answers(leader, "/ready")
        observed["other"] = await answers(member, "/health")
        member.send("1", signal.SIGCONT)

    tokens = {"sim": 400, "sglang": 24}[leader.kind]  # still under way when the signal comes, at each one's pace
    response = await stream(leader, body(max_new=tokens), on_frame=on_frame)
    assert observed == {"running": 1, "leader": 200, "other": 200}
    assert response.finish == {"type": "length", "length": tokens}


async def test_killed_member_rank_ends_both_nodes(pair: Pair):
    """The other node ends by itself as well, and with exit code 0: its code tells nothing."""
    leader, member = pair
    killed_at: list[float] = []

    async def on_frame(count: int) -> None:
        if count == 6:
            killed_at.append(time.monotonic())
            member.send("1", signal.SIGKILL)

    response = await stream(leader, body(max_new=400), on_frame=on_frame)
    assert response.broken
    assert not response.done
    assert response.ended - killed_at[0] < 30

    async def closed() -> bool:
        return await refuses(leader)

    await until(closed, 10, "the leader's port refuses")

    async def both() -> bool:
        return await ended(leader) and await ended(member)

    await until(both, 40, "every process of both nodes is gone")
    assert (leader.process.returncode, member.process.returncode) == (-signal.SIGKILL, 0)
    with pytest.raises(httpx.ConnectError):
        await answers(member, "/health")
