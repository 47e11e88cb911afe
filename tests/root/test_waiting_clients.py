"""Real clients get a whole answer from one request, through a restart that is longer than their timeouts.

`openai`, `anthropic`, LangChain and Codex each connect directly and through nginx. Some of their streams run when the
engine dies, and the others begin after that. All run in a network namespace that has nothing but loopback.
"""

import asyncio
import contextlib
import json
import subprocess
import time

import pytest

from infctl_daemon.engine.sim.model import write_model
from tests.support.clients import client_libraries, codex
from tests.support.clients.stream_client import until
from tests.support.clusters.one_replica import kill_engine, one_group, post
from tests.support.network import netns
from tests.support.network.net import free_ports
from tests.support.network.nginx import nginx

pytestmark = [pytest.mark.root, pytest.mark.timeout(900)]

ANSWER = " ".join(f"word{number}" for number in range(60))
PROMPT = f"Say exactly: {ANSWER}"
CONTEXT = 262144  # Codex sends long instructions, and the simulator's tokens are short


@pytest.mark.parametrize(
    ("restart", "timeout", "keep_alive"),
    [pytest.param(15, 10, 1, id="scaled"), pytest.param(360, None, 15, id="defaults", marks=pytest.mark.long)],
)
def test_clients_outlast_a_restart(tmp_path, restart, timeout, keep_alive):
    client_libraries.need_clients()
    codex.need_agents()
    with netns.loopback_only() as namespace:
        netns.within(namespace, lambda: asyncio.run(outlast_a_restart(tmp_path, restart, timeout, keep_alive)))


async def outlast_a_restart(folder, restart, timeout, keep_alive):
    write_model(folder / "model", context=CONTEXT)
    (fault_port,) = free_ports(1)
    sim = ("--sim-recite", "--sim-admin-port", str(fault_port))
    async with (
        one_group(folder, *sim, wait=600, delay=restart, keep_alive=keep_alive) as cluster,
        nginx(folder, cluster.url, timeout) as proxy,
        contextlib.AsyncExitStack() as programs,
    ):
        urls = [cluster.url, proxy]
        agents = []

        async def start(argv, **options):
            process = await asyncio.create_subprocess_exec(*argv, stdout=subprocess.PIPE, **options)
            programs.push_async_callback(end, process)
            return process

        async def send_requests():
            libraries.stdin.write(b"\n")
            for url in urls:
                home = folder / f"codex{len(agents)}"
                codex.configure(home, url, "tiny", timeout)
                agents.append(await start(codex.command(PROMPT), **codex.isolate(home)))

        job = json.dumps({"urls": urls, "prompt": PROMPT, "timeout": timeout})
        argv = [client_libraries.PYTHON, client_libraries.PROGRAMS / "waiting_clients.py", job]
        libraries = await start(argv, stdin=subprocess.PIPE, env=client_libraries.ENV)
        count = int(await libraries.stdout.readline()) + len(urls)

        async def all_have_tokens():
            streams = await cluster.get(cluster.admin + "/v1/streams")
            return sum(stream["committed"] > 0 for stream in streams.values()) == count

        (await post(f"http://127.0.0.1:{fault_port}", "/fault", {"kind": "hold", "at": 20})).raise_for_status()
        await send_requests()
        await until(all_have_tokens, 120, f"{count} streams have tokens")
        await kill_engine(cluster)
        killed_at = time.monotonic()
        await send_requests()
        libraries.stdin.close()

        texts = json.loads(await libraries.stdout.read())
        for agent in agents:
            events = [json.loads(line) async for line in agent.stdout]
            texts.append(codex.list_items(events)[-1].get("text"))
        assert texts == [ANSWER] * 2 * count
        assert time.monotonic() - killed_at > restart
        # The clients retry a failed request, which would hide a stream that did not survive.
        assert (await cluster.get(cluster.admin + "/v1/status"))["counters"]["admitted"] == 2 * count


async def end(process):
    if process.returncode is None:
        process.terminate()
    await process.wait()
