"""Follows docs/operate/runbooks/upgrade.md on two hosts of the last release, while clients that never retry use it."""

import asyncio
import contextlib
import json
import subprocess
import sys
from collections import Counter

import httpx
import openai
import psutil
import pytest

from infctl.adapters.free_port import free_ports
from tests.compat.release import RELEASES, TODAY, environment, running
from tests.support.clients.stream_client import PATIENCE, until
from tests.support.processes.containers import remove_cgroups

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
START_SECONDS = 180  # for a process that shares the cores with the clients and a whole cluster
TEXT = " ".join(f"word {number}" for number in range(30))
MESSAGES = [{"role": "user", "content": f"Say exactly: {TEXT}"}]


class Host:
    """A node daemon and a gateway, which import their code through a link."""

    def __init__(self, cluster, name, code):
        self.cluster = cluster
        self.name = name
        self.folder = cluster.folder / name
        self.folder.mkdir()
        self.install(code)
        self.env = cluster.env | environment(self.folder / "code", self.folder)
        listen, admin = (f"127.0.0.1:{port}" for port in free_ports(2))
        self.url = f"http://{listen}"
        self.gateway = ["infctl_daemon.gateway.main", f"--name={name}", f"--listen={listen}", f"--admin={admin}"]
        self.gateway.append(f"--state-dir={self.folder}/gateway")
        self.daemon = ["infctl_daemon.node.main", f"--node={name}", f"--config={cluster.folder}/node.yaml"]
        self.daemon += [f"--state-dir={self.folder}/node", f"--run-dir={self.folder}/run", "--read-api=127.0.0.1:0"]

    def install(self, code):
        (self.folder / "next").symlink_to(code)
        (self.folder / "next").replace(self.folder / "code")

    def spawn(self, role, *argv):
        with open(self.folder / f"{role}.log", "ab") as log:
            process = subprocess.Popen([sys.executable, "-P", "-m", *argv], env=self.env, stdout=log, stderr=log)
        self.cluster.processes[f"{self.name}/{role}"] = process

    async def wait_for_exit(self, role):
        process = self.cluster.processes[f"{self.name}/{role}"]
        assert await asyncio.to_thread(process.wait, START_SECONDS) == 0

    async def restart_daemon(self):
        key = f"nodes/{self.name}/lease"
        before = await self.cluster.record(key)

        async def has_registered():
            return (await self.cluster.record(key) or before)["version"] != before["version"]

        await self.cluster.stop(f"{self.name}/daemon")
        self.spawn("daemon", *self.daemon)
        await until(has_registered, START_SECONDS, "the new daemon registers")


async def stream_chat(url):
    async with openai.AsyncOpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0) as client:
        while True:
            chunks = await client.chat.completions.create(model="tiny", messages=MESSAGES, stream=True)
            yield "".join([chunk.choices[0].delta.content or "" async for chunk in chunks])


async def stream_message(url):
    body = {"model": "tiny", "messages": MESSAGES, "max_tokens": 1000, "stream": True}
    async with httpx.AsyncClient(trust_env=False, timeout=PATIENCE) as client:
        while True:
            lines = (await client.post(f"{url}/v1/messages", json=body)).raise_for_status().text.splitlines()
            events = [json.loads(line.removeprefix("data: ")) for line in lines if line.startswith("data: ")]
            assert events[-1]["type"] == "message_stop"
            yield "".join(event.get("delta", {}).get("text", "") for event in events)


async def continue_response(url, other_url):
    """The second turn goes to the other gateway, which may run the other version."""
    async with openai.AsyncOpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0) as client:
        other_client = client.with_options(base_url=f"{other_url}/v1")
        while True:
            first = await client.responses.create(model="tiny", input="Hello", max_output_tokens=16)
            second = await other_client.responses.create(model="tiny", input=MESSAGES, previous_response_id=first.id)
            yield second.output_text


@contextlib.asynccontextmanager
async def steady_load(first_url, second_url):
    """Yield a function that waits until every client has had a whole further answer. Any wrong answer fails."""
    clients = [stream(url) for stream in (stream_chat, stream_message) for url in (first_url, second_url)]
    clients += [continue_response(first_url, second_url), continue_response(second_url, first_url)]
    answers = Counter()
    is_done = False

    async def check_answers(client):
        async with contextlib.aclosing(client):
            async for text in client:
                assert text == TEXT
                answers[client] += 1
                if is_done:
                    return

    async def wait_for_answers():
        before = answers.copy()
        await until(lambda: all(answers[client] > before[client] + 1 for client in clients), 200, "answers arrive")

    async with asyncio.TaskGroup() as tasks:
        for client in clients:
            tasks.create_task(check_answers(client))
        await wait_for_answers()
        yield wait_for_answers
        is_done = True
    print(f"{answers.total()} answers")


async def infctl(cluster, *argv):
    code, output = await cluster.cli(*argv)
    assert code == 0, output
    return output


async def read_groups(cluster):
    groups = json.loads(await infctl(cluster, "get", "groups", "-o", "json"))["items"]
    return {group["metadata"]["name"]: group["status"] for group in groups}


async def kill_rank(cluster, group):
    """Kill a rank, and wait for the group's next launch."""
    before = (await read_groups(cluster))[group]
    (rank,) = [child for child in psutil.Process(before["pid"]).children() if "sched" in child.name()]
    rank.kill()

    async def has_relaunched():
        return (await cluster.record(f"endpoints/{group}") or before)["launch"] != before["launch"]

    await until(has_relaunched, START_SECONDS, f"{group} is back", every=0.2)


async def apply_pool(cluster):
    template = {"engine": "sim", "modelPath": str(cluster.folder / "model"), "maxRunning": 16, "maxQueued": 16}
    template["engineArgs"] = ["--sim-recite", "--sim-decode-seconds=0.02"]
    template["env"] = {"PYTHONPATH": cluster.env["PYTHONPATH"], "PYTHONSAFEPATH": "1"}
    spec = {"model": "tiny", "replicas": 2, "template": template, "placement": {"useGpus": False, "maxPerNode": 1}}
    document = {"apiVersion": "infctl/v1", "kind": "Pool", "metadata": {"name": "tiny"}, "spec": spec}
    (cluster.folder / "pool.yaml").write_text(json.dumps(document))
    await infctl(cluster, "apply", "-f", cluster.folder / "pool.yaml")
    await infctl(cluster, "rollout", "status", "pool/tiny")


async def test_runbook_fails_no_request(tmp_path, request):
    release = tmp_path / "release"
    if not RELEASES[-1].export(release):
        pytest.skip(f"git history does not have {RELEASES[-1].commit}")
    async with running(tmp_path, release) as cluster:
        hosts = [Host(cluster, name, release) for name in ("h1", "h2")]
        request.addfinalizer(lambda: [remove_cgroups(host.folder / "node") for host in hosts])
        for host in hosts:
            host.spawn("daemon", *host.daemon)
            host.spawn("gateway", *host.gateway)
        await apply_pool(cluster)

        async with steady_load(*(host.url for host in hosts)) as wait_for_answers:
            cluster.install(TODAY)  # the CLI, and the simulator of later launches
            for host in hosts:
                host.install(TODAY)
                host.spawn("plan", *host.daemon, "--once")
                await host.wait_for_exit("plan")
            for host in hosts:
                host.spawn("new-gateway", *host.gateway, "--replace")
                await host.wait_for_exit("gateway")
                await wait_for_answers()
            assert "finish the upgrade" in (await cluster.cli("doctor"))[1]

            for host in hosts:
                pids = {name: status["pid"] for name, status in (await read_groups(cluster)).items()}
                await host.restart_daemon()
                await wait_for_answers()
                assert {name: status["pid"] for name, status in (await read_groups(cluster)).items()} == pids
                if host is hosts[0]:  # streams fail over from the old daemon's group to the new one's, and back
                    for group in pids:
                        await kill_rank(cluster, group)
                        await wait_for_answers()
            assert "all components run" in (await cluster.cli("doctor"))[1]

            for group in pids:
                await infctl(cluster, "restart", f"group/{group}", "--yes", "-m", "upgrade")
                await wait_for_answers()
