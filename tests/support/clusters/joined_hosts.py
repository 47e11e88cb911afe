"""Hosts with systemd and nothing set up, for `infctl cluster`, and clients that never retry."""

import contextlib
import itertools
import json
import re
import shutil
import ssl
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import httpx

from infctl_daemon.engine.sim.model import write_model
from tests.support.network import netns
from tests.support.processes.real_systemd import PROJECT, RealSystemd
from tests.support.store.etcd import BINARIES, ETCDCTL

DISK = (
    "etc/infctl",
    "etc/systemd/system",
    "etc/passwd",
    "etc/group",
    "var/lib/infctl",
    "var/lib/etcd",
    "usr/local/lib",
    "usr/local/bin",
    "opt/infctl",
    "home",
    "etc/shadow",
    "etc/sudoers.d",
)


def read_blocks(page):
    return re.findall(r"^```sh\n(.*?)^```", (PROJECT / "docs" / page).read_text(), re.DOTALL | re.MULTILINE)


class JoinedHosts:
    def __init__(self, network, folder):
        self.network = network
        self.folder = folder
        self.machines = {}
        self._boots = itertools.count()
        write_model(folder / "model")

    def boot(self, name):
        namespace = netns.NAMES / self.network[name].namespace
        machine = self.machines[name] = RealSystemd(self.folder / f"{name}-{next(self._boots)}", namespace)
        machine.boot()
        shutil.copy(BINARIES[-1].path, self.path(name, "usr/bin/etcd"))
        shutil.copy(ETCDCTL, self.path(name, "usr/bin/etcdctl"))
        shutil.copytree(self.folder / "model", self.path(name, "models/llama-3.1-8b"))
        self.run(name, f"hostname {name}; ln -s {sys.prefix} /opt/sglang")
        self.run(name, "systemctl set-environment https_proxy=http://127.0.0.1:9")  # which nothing may use

    def path(self, name, path):
        return self.machines[name].root / path

    def cut_power(self, name):
        """Return an archive of its disk at that moment."""
        machine = self.machines.pop(name)
        (machine.cgroup / "cgroup.freeze").write_text("1")
        argv = ["tar", "-c", "--numeric-owner", "--sparse", "--ignore-failed-read", "-C", machine.root, *DISK, "root"]
        disk = subprocess.run(argv, capture_output=True).stdout
        self.network.unplug(name)
        machine.close()
        return disk

    def power_on(self, name, disk=None):
        """`start_units` completes the boot."""
        self.network.power_on(name)
        self.boot(name)
        if disk:
            subprocess.run(self.machines[name].command("tar", "-xp", "--numeric-owner", "-C/"), input=disk, check=True)

    def start_units(self, name):
        self.run(name, "systemctl daemon-reload; systemctl start --no-block multi-user.target")

    def command(self, name, script):
        return self.machines[name].command("HOME=/root", "env", "--chdir=/root", "bash", "-ec", f"umask 077\n{script}")

    def run(self, name, script, code=0):
        """Return its output, or its errors if it should fail. With `code=None` it may end in any way."""
        done = subprocess.run(self.command(name, script), input="", capture_output=True, text=True, timeout=400)
        assert code in (None, done.returncode), f"on {name}: {script}\n{done.stdout}{done.stderr}"
        return (done.stderr if code else done.stdout).strip()

    def get(self, arguments, on="gpu-1"):
        return json.loads(self.run(on, f"infctl {arguments} -o json", code=None) or "{}")

    def journals(self, lines):
        argv = ("journalctl", "--no-pager", f"--lines={lines}", "--unit=infctl-*", "--unit=etcd")
        return "\n".join(machine.run(*argv, check=False).stdout for machine in self.machines.values())

    def complete(self, gateway, key):
        _, port = self.network.reach(self.network[gateway].address, 8443)
        trust = ssl.create_default_context(cafile=self.path(gateway, "etc/infctl/ca.pem"))
        body = {"model": "llama-3.1-8b", "prompt": "Once", "max_tokens": 30, "ignore_eos": True}
        headers = {"authorization": f"Bearer {key}"}
        with httpx.Client(verify=trust, timeout=120, trust_env=False, headers=headers) as client:
            return client.post(
                f"https://127.0.0.1:{port}/v1/completions", json=body, extensions={"sni_hostname": gateway}
            )

    @contextlib.contextmanager
    def without_failed_requests(self, *gateways):
        stop = threading.Event()

        def send(gateway):
            while True:
                response = self.complete(gateway, self.key)
                assert response.status_code == 200, f"{gateway} at {response.headers['date']}: {response.text}"
                assert response.json()["usage"]["completion_tokens"] == 30
                if stop.wait(0.1):
                    return

        with ThreadPoolExecutor() as pool:
            clients = [pool.submit(send, gateway) for gateway in gateways]
            try:
                yield
            finally:
                stop.set()
            for client in clients:
                client.result()

    def close(self):
        with contextlib.ExitStack() as stack:
            for machine in self.machines.values():
                stack.callback(machine.close)
