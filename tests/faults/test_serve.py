"""`infctl serve` and `infctl chat` on the simulated engine, as a user runs them."""

import asyncio
import json
import os
import re
import signal
import socket
import ssl
import subprocess
import sys
import time
from datetime import UTC, datetime
from pathlib import Path

import httpx
import psutil
import pytest

from infctl.adapters.etcd_server import EmbeddedEtcd
from infctl.config.context import Context, load_contexts, save_context
from infctl.store.keys import Keys
from tests.support.clients.stream_client import PATIENCE, until
from tests.support.clusters.noded import model
from tests.support.clusters.serve import INFCTL, Home, serving
from tests.support.fakes.hub import hub_serving
from tests.support.network.certs import Authority
from tests.support.processes.command import DEFAULT_SIGINT
from tests.support.processes.wait import wait_for
from tests.support.store.etcd import store_on

pytestmark = [pytest.mark.faults, pytest.mark.timeout(400)]

README = Path(__file__).parents[2] / "README.md"
KEY = "sk-only-the-client-knows"


@pytest.fixture
def home(tmp_path):
    home = Home(tmp_path)
    yield home
    home.run("serve", "--stop")
    assert not psutil.wait_procs(home.processes(), timeout=30)[1]


def read_until(stream, text):
    output = ""
    while text not in output:
        line = stream.readline()
        assert line, f"no {text!r} in {output}"
        output += line
    return output


def wait_for_etcd(home):
    deadline = time.monotonic() + PATIENCE
    while (done := home.run("get", "groups")).returncode:
        assert time.monotonic() < deadline, done.stderr


def test_the_readme_and_chat_stream_over_a_killed_scheduler(home):
    with serving(home, "smollm2", "--engine", "sim", "--replicas", "2"):
        script = re.search(r"```python\n(.*?)```", README.read_text(), re.DOTALL)[1]
        script = script.replace("http://localhost:30000", home.url) + "print('finish:', chunk.choices[0].finish_reason)"
        env = home.env | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        before = home.groups()["smollm2-0"]["launch"]
        done = subprocess.run([sys.executable, "-c", script], env=env, capture_output=True, text=True, timeout=200)
        assert done.stdout.endswith("finish: length\n"), done.stderr
        assert "kill:" not in done.stderr
        wait_for(lambda: home.wait_ready()["smollm2-0"]["launch"] != before)

        refused = home.run("serve", "--engine", "sim", "--port", "0")
        assert refused.returncode == 6 and "already running" in refused.stderr
        unknown = home.run("chat", "other")
        assert unknown.returncode == 5 and "models: smollm2" in unknown.stderr

        home.infctl("drain", "group/smollm2-1", "--yes", "-m", "test")
        scheduler = home.scheduler("smollm2-0")
        pipe = subprocess.PIPE
        argv = [*INFCTL, "chat", "--max-tokens", "3000"]
        with subprocess.Popen(argv, env=home.env, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as chat:
            try:
                print("Hello", file=chat.stdin, flush=True)
                assert chat.stdout.read(1)
                home.infctl("undrain", "group/smollm2-1", "-m", "test")
                home.wait_ready()
                scheduler.kill()
                read_until(chat.stderr, "the stream migrated")
            finally:
                chat.kill()


async def test_a_download_keys_and_tls_from_a_pasted_line(home, tmp_path):
    authority = Authority(tmp_path / "tls")
    authority.issue("server")
    (tmp_path / "sglang.yaml").write_text(f"admin-api-key: {KEY}-admin\n")
    line = f"--model-path org/tiny --api-k={KEY} --config sglang.yaml --enable-metrics"
    line += " --download-dir models --ssl-certfile tls/server.pem --ssl-keyfile tls/server.key"

    def use():
        with serving(home, *line.split(), "--engine", "sim") as started:
            assert "downloading org/tiny" in started.stderr and "pause after a crash" in started.stderr
            assert (tmp_path / "models" / "models--org--tiny").is_dir()
            trust = {name: str(authority.folder / "ca.pem") for name in ("SSL_CERT_FILE", "CURL_CA_BUNDLE")}
            env = home.env | trust | {"INFCTL_API_KEY": KEY}
            curl = subprocess.run(started.stdout.splitlines()[1], shell=True, env=env, capture_output=True, timeout=60)
            assert json.loads(curl.stdout)["usage"]["completion_tokens"] > 0
            assert "set INFCTL_API_KEY" in home.run("chat", stdin="Hi\n", **trust).stderr
            two_keys = home.run("chat", stdin="Hi\n", INFCTL_API_KEY=f"{KEY}\n{KEY}", **trust)
            assert two_keys.returncode == 2 and KEY not in two_keys.stderr
            assert home.infctl("chat", "--max-tokens", "4", stdin="Hi\nAnd?\n", INFCTL_API_KEY=KEY, **trust).strip()

            tls = ssl.create_default_context(cafile=trust["SSL_CERT_FILE"])
            with httpx.Client(base_url=home.url, verify=tls, timeout=60, trust_env=False) as http:
                assert 'sglang:num_requests_total{group="tiny-0",' in http.get("/metrics").text
                flushes = [http.post("/flush_cache", headers={"x-api-key": key}) for key in ("", KEY, f"{KEY}-admin")]
                assert [response.status_code for response in flushes] == [401, 403, 200]

            visible_texts = [
                started.stdout,
                started.stderr,
                *(f"{p.cmdline()} {p.environ()}" for p in home.processes()),
            ]
            visible_texts += [
                str(path.read_bytes()[: 2**20]) for path in (tmp_path / "state").rglob("*") if path.is_file()
            ]
            assert not [text for text in visible_texts if KEY in text]

    async with hub_serving("org/tiny") as hub:
        hub.push(model(tmp_path / "model"), {"model.safetensors": bytes(11 * 2**20)})
        hub.flowing.clear()  # pauses the download halfway
        home.env |= {"HF_ENDPOINT": hub.url, "HF_HOME": str(tmp_path / "hf"), "HF_HUB_OFFLINE": "0"}
        await asyncio.to_thread(use)


def break_etcd(folder):
    (folder / "etcd.json").write_text('{"version": "3.99.0"}')
    os.kill(EmbeddedEtcd(folder).running.pid, signal.SIGKILL)


@pytest.mark.long
def test_serving_continues_while_etcd_cannot_start(home):
    argv = [*INFCTL, "serve", "--engine=sim", "--port=0", "--sim-decode-seconds=0.03"]
    with subprocess.Popen(
        argv, env=home.env, cwd=home.folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        try:
            url = re.search(r"serving .+ at (\S+)", read_until(process.stdout, "stop with Ctrl-C"))[1]

            def complete():
                body = {"prompt": "The", "max_tokens": 2}
                return httpx.post(f"{url}/v1/completions", json=body, timeout=120, trust_env=False)

            folder = next(home.folder.rglob("etcd.pid")).parent
            break_etcd(folder)
            read_until(process.stdout, "until etcd starts")
            assert complete().status_code == 200
            time.sleep(3)  # several attempts
            (folder / "etcd.json").unlink()
            wait_for_etcd(home)
            first_launch = home.wait_ready()["demo-0"]["launch"]
            home.scheduler("demo-0").kill()
            wait_for(lambda: home.wait_ready()["demo-0"]["launch"] != first_launch)
            assert complete().status_code == 200

            break_etcd(folder)
            assert "exited; restarting" in read_until(process.stdout, "until etcd starts"), "once for each outage"
            body = {"prompt": "The", "max_tokens": 400, "ignore_eos": True, "stream": True}
            with httpx.stream("POST", f"{url}/v1/completions", json=body, timeout=120, trust_env=False) as stream:
                process.terminate()
                assert b'"finish_reason":"length"' in stream.read()
            assert process.wait(120) == 143
        finally:
            process.terminate()


def complete(home, key=""):
    body = {"model": "demo", "prompt": "The", "max_tokens": 2}
    return httpx.post(f"{home.url}/v1/completions", json=body, headers={"x-api-key": key}, timeout=60, trust_env=False)


def limit_and_revoke_during_a_stream(home):
    """The stream outlasts a change of its key, and its owner can read it."""
    body = {"prompt": "The", "max_tokens": 4000, "ignore_eos": True, "stream": True}
    url = f"{home.url}/v1/completions"
    started_at = datetime.now(UTC).replace(microsecond=0)
    with httpx.stream("POST", url, json=body, headers={"x-api-key": KEY}, timeout=60, trust_env=False) as stream:
        key_id = home.infctl("auth", "key", "set", "amy", "--set", "models=[other]").split()[1].rstrip(":")
        wait_for(lambda: complete(home, KEY).status_code == 404)
        shown = home.infctl("streams", "show", stream.headers["x-infctl-request-id"], "--tokens", "-o", "json")
        assert '"text"' in shown
        (listed,) = json.loads(home.infctl("auth", "key", "ls", "-o", "json"))["items"]
        assert (listed["id"], listed["models"]) == (key_id, ["other"])
        assert started_at <= datetime.fromisoformat(listed["lastUse"]) <= datetime.now(UTC)
        assert "no key is left" in home.run("auth", "key", "revoke", key_id).stderr
        assert "revocation of its API key" in stream.read().decode()
    assert [complete(home, key).status_code for key in (KEY, "")] == [401, 401]


def test_ctrl_c_stops_everything_and_the_next_start_continues(home, tmp_path):
    contexts = save_context(
        Context("mine", ("127.0.0.1:1",)), make_current=True, path=tmp_path / "config/infctl/config.toml"
    )
    argv = [*DEFAULT_SIGINT, *INFCTL, "serve", "--engine", "sim", "--replicas", "2", "--port", "0"]
    with subprocess.Popen(
        argv, env=home.env, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as serve:
        try:
            home.url = re.search(r"serving .+ at (\S+)", read_until(serve.stdout, "stop with Ctrl-C"))[1]
            import_key = ("auth", "key", "new", "amy", "--in-cluster", "--from-file", "-")
            assert "pass --yes" in home.run(*import_key, stdin=KEY).stderr
            assert complete(home).status_code == 200
            assert KEY not in home.infctl(*import_key, "--yes", stdin=f"{KEY}\r\n")
            wait_for(lambda: complete(home).status_code == 401)
            flush = httpx.post(f"{home.url}/flush_cache", headers={"x-api-key": KEY}, timeout=60, trust_env=False)
            assert flush.status_code == 403
            home.infctl("drain", "group/demo-0", "--yes", "-m", "test")
            records = json.loads((tmp_path / "state/infctl/serve/0/processes.json").read_text())
            os.kill(next(record["pid"] for record in records if record["name"] == "gateway"), signal.SIGKILL)
            read_until(serve.stdout, "gateway exited; restarting")
        finally:
            serve.send_signal(signal.SIGINT)
        read_until(serve.stdout, "stopping\n")
        serve.send_signal(signal.SIGINT)
        assert serve.wait(120) == 130
    assert not psutil.wait_procs(home.processes(), timeout=30)[1]
    assert (load_contexts(contexts).current, list(load_contexts(contexts).contexts)) == ("mine", ["mine"])

    # fewer replicas, a group that was drained, and flags that change the canary's answer
    with serving(home, "--engine", "sim", "--sim-seed", "7", "--sim-decode-seconds", "0.05", "--cors-origins", "*"):
        groups = home.groups()
        assert list(groups) == ["demo-0"] and groups["demo-0"]["generation"] == 2
        body = {"model": "any", "prompt": "The", "max_tokens": 2, "stream": True}
        page = {"origin": "https://chat.example", "authorization": f"Bearer {KEY}"}
        stream = httpx.post(f"{home.url}/v1/completions", json=body, headers=page, timeout=60, trust_env=False)
        assert stream.text.endswith("data: [DONE]\n\n") and "\nid:" not in stream.text
        assert "access-control-allow-origin" in stream.headers
        limit_and_revoke_during_a_stream(home)


@pytest.mark.long
def test_the_pool_is_scaled_rolled_out_and_deleted(home, tmp_path):
    def apply(**template):
        spec = first | {"template": first["template"] | template, "rollout": {"minHealthySeconds": 0}}
        document = {"apiVersion": "infctl/v1", "kind": "Pool", "metadata": {"name": "demo"}, "spec": spec}
        home.infctl("apply", "-f", "-", stdin=json.dumps(document))
        return home.run("rollout", "status", "pool/demo", "--timeout", "3m")

    def running():
        items = json.loads(home.infctl("get", "groups", "-o", "json"))["items"]
        return [(item["spec"]["maxRunning"], item["status"]["ready"]) for item in items if item["spec"]]

    with serving(home, "--engine", "sim", "--max-running-requests", "5"):
        first = json.loads(home.infctl("get", "pool/demo", "-o", "json"))["items"][0]["spec"]
        assert "node/local" in home.infctl("controller", "status")
        home.infctl("scale", "pool/demo", "--replicas", "2")
        assert running() == [(5, True)] * 2
        home.infctl("scale", "pool/demo", "--replicas", "1", "--yes")
        assert apply(maxRunning=6).returncode == 0 and running() == [(6, True)]

        broken = apply(engineArgs=["--sim-fault", "no-such-fault"], restart={"attempts": 0})
        assert broken.returncode == 1 and "reverted to revision 2" in broken.stderr
        assert running() == [(6, True)]
        home.infctl("rollout", "undo", "pool/demo", "--to-revision", "1", "--yes")
        assert running() == [(5, True)]

        assert "controller" not in home.infctl("events", "--audit")

        home.infctl("delete", "pool/demo", "--confirm", "demo")
        endpoints = load_contexts(tmp_path / "config/infctl/config.toml").contexts["serve-0"].endpoints
        asyncio.run(until_only_generations_are_left(endpoints[0]))


async def until_only_generations_are_left(endpoint):
    async def gone():
        prefixes = (Keys().pools, Keys().groups, Keys().endpoints, Keys().disruptions)
        leftovers[:] = [kv.key for prefix in prefixes for kv in (await store.range(prefix)).kvs]
        return all(key.endswith("/generation") for key in leftovers)

    leftovers = []
    async with store_on(endpoint) as store:
        try:
            await until(gone, 60, "the pool's keys are gone", every=0.2)
        finally:
            print(leftovers)


def test_a_failed_start_says_why_and_leaves_nothing(home):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        done = home.run("serve", "--engine", "sim", "--port", str(taken.getsockname()[1]))
    assert done.returncode == 2 and "Address already in use" in done.stderr

    done = home.run("serve", "--engine", "sim", "--port", "0", "--sim-fault", "no-such-fault")
    assert done.returncode == 1 and "group/demo-0 did not start" in done.stderr and "no-such-fault" in done.stderr
    assert not psutil.wait_procs(home.processes(), timeout=30)[1]
