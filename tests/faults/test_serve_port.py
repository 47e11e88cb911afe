"""The port of `infctl serve` outlives its gateway, and a batch job is queued."""

import asyncio
import contextlib
import json
import math
import os
import re
import signal
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor

import openai
import pytest

from infctl.client.serve import client_port
from tests.support.clients.impatient import offer
from tests.support.clusters.serve import INFCTL, Home
from tests.support.processes.command import DEFAULT_SIGINT

pytestmark = [pytest.mark.faults, pytest.mark.timeout(400)]


@contextlib.contextmanager
def foreground(folder, *flags):
    """Yield the URL."""
    argv = [*DEFAULT_SIGINT, *INFCTL, "serve", "--engine", "sim", "--port", "0", *flags]
    with subprocess.Popen(argv, env=Home(folder).env, cwd=folder, stdout=subprocess.PIPE, text=True) as serve:
        try:
            yield next(match[1] for line in serve.stdout if (match := re.search(r"serving .+ at (\S+)", line)))
        finally:
            serve.send_signal(signal.SIGINT)
            serve.communicate(timeout=120)


def kill_gateway(folder):
    records = json.loads((folder / "state/infctl/serve/0/processes.json").read_text())
    os.kill(next(record["pid"] for record in records if record["name"] == "gateway"), signal.SIGKILL)


def test_no_request_fails_when_the_gateway_is_killed(tmp_path):
    with foreground(tmp_path) as url, ThreadPoolExecutor(8) as pool:

        def ask(**settings):
            with openai.OpenAI(base_url=f"{url}/v1", api_key="none", **settings) as client:
                messages = [{"role": "user", "content": "Hi"}]
                reply = client.chat.completions.create(model="demo", messages=messages, max_tokens=40, temperature=0)
            return reply.choices[0].message.content

        expected = ask()
        for _ in range(2):
            running = [pool.submit(ask) for _ in range(4)]
            with contextlib.suppress(TimeoutError):
                running[0].result(timeout=1)  # an answer takes 2 s
            kill_gateway(tmp_path)
            with contextlib.suppress(TimeoutError):
                running[0].result(timeout=0.3)  # a dying process may still accept
            new = [pool.submit(ask, max_retries=0) for _ in range(4)]
            assert [answer.result() for answer in (*running, *new)] == [expected] * 8
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", int(url.rpartition(":")[2])))


def test_a_batch_job_is_queued(tmp_path):
    """`bench.gateway.patience` sends 10,000."""
    with foreground(tmp_path, "--max-running-requests", "8", "--sim-decode-seconds", "0.01") as url:
        outcomes = asyncio.run(offer(url, per_second=math.inf, count=1500, tokens=4, timeout=300))
    assert {outcome.kind for outcome in outcomes} == {"served"}


async def test_clients_do_not_wait_for_a_gateway_that_never_accepts(monkeypatch):
    monkeypatch.setattr(client_port, "START_SECONDS", 0.2)
    with contextlib.closing(client_port.ClientPort("127.0.0.1", 0)) as port, port.sockets[0].dup() as of_gateway:
        host, number = of_gateway.getsockname()
        reader, writer = await asyncio.open_connection(host, number)
        port.await_gateway(f"http://{host}:{number}")
        with pytest.raises(ConnectionResetError), contextlib.closing(writer):
            await reader.read()
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection(host, number)
        of_gateway.listen()  # it starts after all
        assert of_gateway.getsockname() == (host, number)
