"""The simulator's fault injection and its command-line flags."""

import asyncio
import contextlib
import json
import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from infctl_daemon.engine.sim import argv
from infctl_daemon.engine.sim.api.faults import parse
from infctl_daemon.proc import procfs
from tests.conformance.sims import BODY, GREEDY, Sim, Start, launch, wait_gone, wait_ready, watch
from tests.support.clients.stream_client import until


@pytest.fixture(scope="module")
def lasting(model: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sim]:
    """One engine for the cases that leave it as it was."""
    sim = launch(model, tmp_path_factory.mktemp("lasting"))
    wait_ready(sim)
    yield sim
    sim.end()


@pytest.fixture
def sim(lasting: Sim) -> Iterator[Sim]:
    yield lasting
    lasting.fault(kind="clear")
    wait_ready(lasting)


async def test_rank_dies_when_a_stream_has_so_many_tokens(start_sim: Start):
    sim = start_sim("--tp", "2", "--sim-fault", "die:rank=1,tokens=20")
    received, ended_well = await watch(sim, n=500)
    assert not ended_well
    assert 20 <= received < 400
    assert wait_gone(sim) == -signal.SIGKILL


async def test_freeze_and_thaw(start_sim: Start):
    sim = start_sim("--tp", "2", "--sim-fault", "hold:at=10", "--sim-fault", "freeze:rank=1,tokens=10")
    task = asyncio.create_task(watch(sim, n=40))
    await until(lambda: procfs.stat(sim.pids["1"]).state == "T", 20, "the rank is frozen")
    sim.fault(kind="hold", at=0)
    await asyncio.sleep(0.5)  # longer than the remaining tokens would take
    assert not task.done()
    sim.fault(kind="thaw", rank=1)
    assert await task == (40, True)


async def test_diagnostics_freeze_waits_longer_while_a_rank_lives(start_sim: Start):
    """A frozen rank beside the dead one is still alive, so the wait for core dumps comes on top."""
    flags = ["--tp", "3", "--sim-diagnostics-seconds", "0.5", "--sim-coredump-seconds", "1.5"]
    sim = start_sim(*flags)
    sim.fault(kind="diagnostics_freeze")
    sim.fault(kind="freeze", rank=2)
    began = time.monotonic()
    sim.fault(kind="die", rank=1)
    assert wait_gone(sim) == -signal.SIGKILL
    assert time.monotonic() - began > 1.9


def test_main_killed_takes_all_children_along(start_sim: Start):
    sim = start_sim("--tp", "3")
    assert set(sim.pids) == {"main", "0", "1", "2", "detokenizer"}
    sim.send("main", signal.SIGKILL)
    assert wait_gone(sim) == -signal.SIGKILL


@pytest.mark.parametrize("victim", ["0", "detokenizer"])
def test_any_child_killed_ends_all(start_sim: Start, victim: str):
    sim = start_sim("--tp", "2")
    sim.send(victim, signal.SIGKILL)
    assert wait_gone(sim) == -signal.SIGKILL


def test_refuse_connections_for_a_while(sim: Sim):
    sim.fault(kind="refuse", mode="connection")
    deadline = time.monotonic() + 45
    while True:
        try:
            httpx.get(sim.url + "/ready", timeout=30)
        except httpx.ConnectError:
            break
        except httpx.TransportError:
            pass  # it was closed under our question
        assert time.monotonic() < deadline
    sim.fault(kind="clear")
    wait_ready(sim)


def test_refuse_with_503(sim: Sim):
    deadline = time.monotonic() + 45

    def read_status() -> int:
        assert time.monotonic() < deadline
        return httpx.get(sim.url + "/v1/models", timeout=30).status_code

    sim.fault(kind="refuse", mode="503", seconds=1.0)
    while read_status() != 503:
        sim.fault(kind="refuse", mode="503", seconds=1.0)  # on a busy machine the second was over before we asked
    while read_status() != 200:
        time.sleep(0.02)


def test_wrong_tokens_and_back(sim: Sim):
    right = sim.generate()
    sim.fault(kind="wrong_token")
    assert sim.generate() != right
    sim.fault(kind="clear")
    assert sim.generate() == right


def test_slow(sim: Sim):
    sim.fault(kind="slow", factor=8)
    began = time.monotonic()
    sim.generate(20)
    assert time.monotonic() - began > 1.4, "19 steps of 0.08 s are no sooner over on any machine"


def test_sigterm_can_be_ignored(start_sim: Start):
    sim = start_sim()
    sim.fault(kind="ignore_sigterm")
    time.sleep(0.1)
    sim.send("main", signal.SIGTERM)
    time.sleep(0.8)
    assert httpx.get(sim.url + "/ready", timeout=30).status_code == 200
    sim.fault(kind="clear")
    time.sleep(0.1)
    sim.send("main", signal.SIGTERM)
    assert wait_gone(sim) == 0


def test_a_rank_leaves_with_code_0(start_sim: Start):
    sim = start_sim("--tp", "2")
    sim.fault(kind="leave", rank="1")
    assert wait_gone(sim) == -signal.SIGKILL  # its peer misses it


def test_a_detokenizer_that_leaves_with_code_0_is_not_missed(start_sim: Start):
    sim = start_sim("--sim-crash-delay", "0.1")
    sim.fault(kind="leave", rank="detokenizer")
    deadline = time.monotonic() + 45
    while "detokenizer" in sim.survivors():
        assert time.monotonic() < deadline
        time.sleep(0.02)
    time.sleep(0.7)
    assert sim.alive and sim.survivors() == ["main", "0"]


def test_shared_memory_outlives_only_sigkill(start_sim: Start):
    def names(sim: Sim) -> set[str]:
        mapped = procfs.shared_memory(sim.process.pid)
        suffix = f"_{sim.pids.get('0')}_0"
        segments = {name for name in os.listdir("/dev/shm") if name in mapped or name.endswith(suffix)}
        # Pids are reused, so an older file with this pid is from a rank that another test killed.
        return {name for name in segments if os.stat(f"/dev/shm/{name}").st_mtime > began - 1}

    began = time.time()
    assert names(start_sim()) == set()
    killed = start_sim("--sim-named-memory")
    terminated = start_sim("--sim-named-memory")
    left = names(killed)
    tidy = names(terminated)
    assert len(left) == len(tidy) == 2
    killed.send("main", signal.SIGKILL)
    terminated.send("main", signal.SIGTERM)
    assert (wait_gone(killed), wait_gone(terminated)) == (-signal.SIGKILL, 0)
    assert left <= set(os.listdir("/dev/shm")) and not tidy & set(os.listdir("/dev/shm"))
    for name in left:
        os.unlink(f"/dev/shm/{name}")


def test_bad_faults_are_refused(sim: Sim):
    url = f"http://127.0.0.1:{sim.admin_port}/fault"
    for body in ({"kind": "other"}, {"kind": "die", "rank": 9}, {"kind": "die", "after": "x"}, [1]):
        assert httpx.post(url, json=body).status_code == 400, body
    pids = httpx.get(f"http://127.0.0.1:{sim.admin_port}/processes").json()
    assert pids == dict(sim.pids.items())


def test_port_is_closed_while_loading(start_sim: Start):
    began = time.monotonic()
    sim = start_sim("--sim-load-seconds", "2", ready=False)
    while True:
        try:
            httpx.get(sim.url + "/ready", timeout=30)
            break
        except httpx.ConnectError:
            assert time.monotonic() - began < 45
    assert time.monotonic() - began > 2, "it answers only when it has loaded"
    wait_ready(sim)


async def test_watchdog_ends_an_engine_that_makes_no_progress(start_sim: Start):
    sim = start_sim("--tp", "2", "--watchdog-timeout", "1.5", "--sim-fault", "freeze:rank=1,tokens=5")
    began = time.monotonic()
    _received, ended_well = await watch(sim, n=2000)
    assert not ended_well
    assert 1.0 < time.monotonic() - began < 35
    assert wait_gone(sim) == -signal.SIGKILL


def test_flags_of_a_file_and_the_command_line_wins(tmp_path: Path, caplog: pytest.LogCaptureFixture):
    file = tmp_path / "engine.yaml"
    file.write_text("model-path: m\ntp_size: 2\nport: 1234\nlog-requests: true\nsleep-on-idle: true\napi-key: null\n")
    options = argv.parse(["--config", str(file), "--port", "99"])
    assert (options.model_path, options.world_size, options.port, options.api_key) == ("m", 2, 99, None)
    assert "--log-requests" in caplog.text


@pytest.mark.parametrize(
    ("words", "why"),
    [
        ("", "--model-path is required"),
        ("--tp 3 --nnodes 2", "3 ranks do not spread evenly"),
        ("--nnodes 0", "do not spread evenly"),
        ("--tp 2 --nnodes 2", "needs --dist-init-addr HOST:PORT"),
        ("--tp 2 --nnodes 2 --dist-init-addr host", "not 'host'"),
        ("--tp 2 --nnodes 2 --dist-init-addr h:1 --node-rank 2", "--node-rank 2 is not one of 0 to 1"),
        ("--tp 2 --nnodes 2 --dist-init-addr h:1 --node-rank -1", "--node-rank -1 is not one of 0 to 1"),
        ("--node-rank 1", "is not one of 0 to 0"),
    ],
)
def test_invalid_flags_are_refused(words: str, why: str, capsys: pytest.CaptureFixture[str]):
    with pytest.raises(SystemExit):
        argv.parse([*(["--model-path", "m"] if words else []), *words.split()])
    assert why in capsys.readouterr().err


def test_ranks_are_numbered_across_nodes():
    words = ["--model-path", "m", "--tp", "2", "--pp", "2", "--nnodes", "2", "--dist-init-addr", "[::1]:29500"]
    assert [list(argv.parse([*words, "--node-rank", rank]).ranks) for rank in ("0", "1")] == [[0, 1], [2, 3]]


def test_rendezvous_waits_as_long_as_the_watchdog_unless_told():
    words = ["--model-path", "m", "--watchdog-timeout", "7"]
    assert argv.parse(words).join_seconds == 7
    assert argv.parse([*words, "--dist-timeout", "3"]).join_seconds == 3


def test_fault_of_the_command_line():
    assert parse("die:rank=1,tokens=127") == {"kind": "die", "rank": "1", "tokens": "127"}
    assert parse("wrong_token:on=false") == {"kind": "wrong_token", "on": False}


WIRE_FAULTS = ("cut", "garbage", "bad_id", "taken_back", "abort_500", "abort_503")


@pytest.mark.parametrize("do", WIRE_FAULTS)
async def test_wire_fault_breaks_stream_and_aborts_request(sim: Sim, do: str):
    # a name of its own: an engine aborts what it has lost a while later, by name
    rid = "r" + "ghijkl"[WIRE_FAULTS.index(do)] * 26 + "-000100010001"
    body = {**BODY, "rid": rid, "sampling_params": {**GREEDY, "max_new_tokens": 400}}
    lines: list[bytes] = []
    async with asyncio.timeout(20), httpx.AsyncClient(timeout=20) as client:
        with contextlib.suppress(httpx.HTTPError):
            async with client.stream("POST", sim.url + "/generate", json=body) as response:
                async for line in response.aiter_raw():
                    if not lines:
                        sim.fault(kind="wire", do=do)
                    lines.append(line)
        output = b"".join(lines)
        if do.startswith("abort"):
            assert b'"status_code":' + do[-3:].encode() in output
        if do == "bad_id":
            assert b"2000000000]" in output
        assert (b"[DONE]" in output) == (do != "cut")
        while (await client.get(sim.url + "/v1/loads")).json()["loads"][0]["num_running_reqs"]:  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def test_a_gateways_next_call_fails_and_a_canary_does_not(sim: Sim):
    sim.fault(kind="wire", do="http_500", count=1)
    gateway_body = {**BODY, "rid": "r" + "b" * 26 + "-000100010001", "sampling_params": {**GREEDY, "max_new_tokens": 4}}
    async with httpx.AsyncClient(timeout=20) as client:
        assert (await client.post(sim.url + "/generate", json={**gateway_body, "rid": "canary"})).status_code == 200
        assert (await client.post(sim.url + "/generate", json=gateway_body)).status_code == 500
        assert (await client.post(sim.url + "/generate", json=gateway_body)).status_code == 200


async def test_a_fault_waits_for_a_gateways_call_and_its_tokens(sim: Sim):
    """A canary that has said as much does not set it off."""
    sim.fault(kind="wire", do="cut", call=True, tokens=5)
    body = {**BODY, "rid": "r" + "c" * 26 + "-000100010001", "sampling_params": {**GREEDY, "max_new_tokens": 400}}
    assert await watch(sim, 20) == (20, True)
    output = b""
    async with asyncio.timeout(20), httpx.AsyncClient(timeout=20) as client:
        with pytest.raises(httpx.HTTPError):
            async with client.stream("POST", sim.url + "/generate", json=body) as response:
                async for piece in response.aiter_raw():
                    output += piece
    last = json.loads(output.rstrip().rpartition(b"data: ")[2])
    assert 5 <= len(last["output_ids"]) < 300
    assert await watch(sim, 20) == (20, True)
