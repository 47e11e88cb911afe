"""Hosts on which a user with sudo has installed infctl in her home, and clients that never retry."""

import contextlib
import itertools
import json
import shutil
import ssl
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from tests.support.clusters.joined_hosts import JoinedHosts

NAME = "llm.example.com"
TOKENS = 30
# Python leaves its SSLSocket open if the peer resets the connection before the handshake, as a stopped host does.
IGNORE_RESET = pytest.mark.filterwarnings("ignore:Exception ignored while finalizing socket <ssl.SSLSocket")
PIPX_VENV = "home/amy/.local/share/pipx/venvs/infctl"


def build_environment(source, folder):
    """Install a source tree with its pinned dependencies, in a virtual environment that can be copied to the hosts."""
    uv = [Path(sys.executable).with_name("uv"), "--quiet"]
    subprocess.run([*uv, "venv", "--relocatable", "--python", Path(sys.executable).resolve(), folder], check=True)
    flags = ["--python", folder / "bin/python", "--constraint", source / ".ci/constraints.txt", "--compile-bytecode"]
    subprocess.run([*uv, "pip", "install", *flags, "--reinstall-package", "infctl", source], check=True, timeout=600)
    return folder


class SudoHosts(JoinedHosts):
    """The hosts have no network, so `pipx_install` puts an environment where pipx would."""

    def boot(self, name):
        super().boot(name)
        self.run(
            name, "rm -r /etc/systemd/system/infctl-.service.d; systemctl daemon-reload"
        )  # it leads to the checkout
        self.run(name, f"useradd --create-home amy; chmod 700 /home/amy; echo 127.0.1.1 {name} >>/etc/hosts")
        self.machines[name].write("/etc/sudoers.d/mirror", "Defaults env_keep += INFCTL_ETCD_MIRROR\n", 0o440)
        self.machines[name].write("/etc/sudoers.d/amy", "amy ALL=(ALL) NOPASSWD: ALL\n", 0o440)

    def pipx_install(self, name, environment):
        shutil.rmtree(self.path(name, PIPX_VENV), ignore_errors=True)
        shutil.copytree(environment, self.path(name, PIPX_VENV), symlinks=True)
        self.run(name, f"mkdir -p /home/amy/.local/bin; ln -sf /{PIPX_VENV}/bin/infctl /home/amy/.local/bin")
        self.run(name, "chown -Rh amy: /home/amy; chmod -R go= /home/amy")

    def give(self, name, file, text):
        self.path(name, f"home/amy/{file}").write_text(text)
        self.run(name, f"chown amy: /home/amy/{file}")

    def as_amy(self, name, script, code=0):
        """Return all its output."""
        user = ["setpriv", "--reuid=amy", "--regid=amy", "--init-groups", "env", "-i", "--chdir=/home/amy"]
        variables = ["HOME=/home/amy", "USER=amy", "PATH=/home/amy/.local/bin:/usr/local/bin:/usr/bin:/bin"]
        variables.append("INFCTL_ETCD_MIRROR=off")
        argv = self.machines[name].command(*user, *variables, "bash", "-ec", f"umask 077\n{script}")
        done = subprocess.run(argv, input="", capture_output=True, text=True, timeout=600)
        assert code in (None, done.returncode), f"on {name}: {script}\n{done.stdout}{done.stderr}"
        return done.stderr + done.stdout

    def client(self, name, trust):
        _, port = self.network.reach(self.network[name].address, 8443)
        headers = {"authorization": f"Bearer {self.key}"}
        return httpx.Client(base_url=f"https://127.0.0.1:{port}", verify=trust, headers=headers, trust_env=False)

    def is_ready(self, name, trust):
        with contextlib.suppress(httpx.TransportError), self.client(name, trust) as client:
            return client.get("/ready", timeout=2, extensions={"sni_hostname": NAME}).is_success
        return False

    def stream(self, name, trust, **headers):
        """Return the response's id."""
        body = {"model": "llama-3.1-8b", "prompt": "Once", "max_tokens": TOKENS, "ignore_eos": True, "stream": True}
        body["stream_options"] = {"include_usage": True}
        with self.client(name, trust) as client:
            options = {"json": body, "headers": headers, "timeout": 120, "extensions": {"sni_hostname": NAME}}
            response = client.post("/v1/completions", **options)
        frames = [line.removeprefix("data: ") for line in response.text.splitlines() if line.startswith("data: ")]
        assert frames[-1:] == ["[DONE]"], f"{name} at {response.headers['date']}: {response.text}"
        assert json.loads(frames[-2])["usage"]["completion_tokens"] == TOKENS
        return json.loads(frames[-2])["id"]

    @contextlib.contextmanager
    def under_load(self, gateways, *cas):
        """Three clients stream from the gateways that are ready. Any failure fails the test."""
        trust = trust_only(*cas)
        stop = threading.Event()

        def send(first):
            served = 0
            unready = 0
            for name in itertools.islice(itertools.cycle(gateways), first, None):
                if stop.wait(0.1):
                    return served
                unready = 0 if name in self.machines and self.is_ready(name, trust) else unready + 1
                assert unready < 3 * len(gateways), "no gateway is ready"
                served += bool(not unready and self.stream(name, trust))

        with ThreadPoolExecutor() as pool:
            clients = [pool.submit(send, first) for first in range(3)]
            try:
                yield
            finally:
                stop.set()
            assert all(client.result() for client in clients)


def trust_only(*cas):
    return ssl.create_default_context(cadata="".join(cas))
