"""Runs the commands of docs/operate/manual-setup.md on three hosts, each with its own systemd and network namespace."""

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import ssl
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from infctl.config.context import cache_home
from infctl_daemon.proc import procfs
from tests.support.clusters.joined_hosts import read_blocks
from tests.support.needs import need
from tests.support.network import netns
from tests.support.network.hosts import hosts
from tests.support.processes.real_systemd import PROJECT, real_systemd, why_not
from tests.support.store.etcd import BINARIES, ETCDCTL

pytestmark = [pytest.mark.root, pytest.mark.timeout(600)]

PAGE = PROJECT / "docs/operate/manual-setup.md"
PROMETHEUS = cache_home() / "promtool"
HOSTS = ("gpu-1", "gpu-2", "gpu-3")
# A session lasts for one block, so its variables, folder and umask are carried over in a file.
SESSION = """set -euo pipefail
cd && touch .session && . ./.session
{block}
{{ export -p; echo "cd '$PWD'; umask $(umask)"; }} > ~/.session
"""


class Site:
    """The page's machines, after its first step."""

    def __init__(self, network, machines, folder):
        self.network = network
        self.machines = machines
        self.home = folder / "home"
        self.config = self.home / ".config/infctl"
        (self.home / "bin").mkdir(parents=True)
        self._install_workstation()
        model = folder / "model"
        subprocess.run([sys.executable, "-m", "infctl_daemon.engine.sim.model", model], check=True, capture_output=True)
        for name, machine in machines.items():
            self._install_host(name, machine, model)

    def _install_workstation(self):
        (self.home / "bin/etcdctl").symlink_to(ETCDCTL)
        lines = ["#!/bin/bash", "set -euo pipefail", 'for file in "${@:2:$#-2}"; do case "${@: -1}" in']
        for name, machine in self.machines.items():
            unpack = shlex.join(machine.command("tar", "-xp", "-C", "/etc/infctl"))
            pack = 'tar -c -C "$(dirname "$file")" "$(basename "$file")"'
            lines.append(f"root@{self.network[name].address}:/etc/infctl/) {pack} | {unpack};;")
        (self.home / "bin/scp").write_text("\n".join([*lines, "*) exit 1;; esac; done\n"]))
        (self.home / "bin/scp").chmod(0o755)

    def _install_host(self, name, machine, model):
        files = {"etcd": BINARIES[-1].path} | (
            {"prometheus": PROMETHEUS / "usr/bin/prometheus"} if name == "gpu-3" else {}
        )
        for program, path in files.items():
            shutil.copy(path, machine.shared / program)
        shutil.copytree(model, machine.shared / "model")
        script = f"""hostname {name}
            echo {self.network[name].address} {name} >> /etc/hosts
            mkdir -p /models /opt/infctl/share/infctl
            ln -s {sys.prefix}/bin /opt/infctl/bin
            ln -s {sys.prefix} /opt/sglang
            cp -r {PROJECT}/configs /opt/infctl/share/infctl
            cp -r /srv/shared/model /models/llama-3.1-8b
            cd /srv/shared && install {" ".join(files)} /usr/bin && rm {" ".join(files)}"""
        machine.run("sh", "-ec", script)
        if name == "gpu-3":
            for path in ("lib/systemd/system/prometheus.service", "etc/default/prometheus"):
                machine.write(f"/{path}", (PROMETHEUS / path).read_text())
            machine.run("useradd", "--system", "prometheus")
            machine.run("install", "-d", "-o", "prometheus", "/etc/prometheus", "/var/lib/prometheus")

    def run(self, where, block):
        """Run a block on one machine and return its output."""
        script = SESSION.format(block=block)
        if where == "workstation":
            path = f"{self.home}/bin:{sys.prefix}/bin:/usr/bin:/bin"
            argv = self.network.observer.command(
                ["env", "-i", f"HOME={self.home}", f"PATH={path}", "bash", "-c", script]
            )
        else:
            argv = self.machines[where].command("HOME=/root", "env", "--chdir=/root", "bash", "-c", script)
        try:
            process = subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=180)
        except subprocess.TimeoutExpired as error:
            pytest.fail(f"no end on {where}:\n{block}\n{error.stdout}\n{error.stderr}\n{self.journals()}")
        assert process.returncode == 0, f"on {where}:\n{block}\n{process.stdout}{process.stderr}\n{self.journals()}"
        return process.stdout

    def journals(self):
        argv = ("journalctl", "--no-pager", "--lines=12", "--unit=infctl-*", "--unit=etcd", "--unit=prometheus")
        return "\n".join(machine.run(*argv).stdout for machine in self.machines.values())

    def follow_page(self):
        text = PAGE.read_text().replace("10.0.0.", self.network["gpu-1"].address[:-1])
        text = text.replace("engine: sglang", "engine: sim")
        text = text.replace("  replicas: 3\n", "  replicas: 3\n  placement: {useGpus: false}\n")
        # the checkout may be where the gateway's user could not read it, which the booted systemd makes up for
        text = text.replace("install --gateway", "install --gateway --force")
        # a live drill stops when it misses an objective, as it may on a busy machine
        lenient = "slo: {serviceRto: {withinSeconds: 60}, requestRto: {withinSeconds: 60}}"
        text = text.replace("spec: {drills:", f"spec: {{{lenient}, drills:")
        packages, *blocks = re.findall(r"^```sh\n(.*?)^```", text, re.DOTALL | re.MULTILINE)
        assert packages.startswith("apt-get install")
        self.run_blocks(blocks)

    def run_blocks(self, blocks):
        for block in blocks:
            where = re.match(r"# on (?:the )?(.*)\n", block)[1]
            names = HOSTS if where == "each host" else where.split(" and ")
            began = time.monotonic()
            with ThreadPoolExecutor() as pool:
                output = list(pool.map(self.run, names, [block] * len(names)))
            print(f"== on {where}, {time.monotonic() - began:.1f} s\n{output[0]}")

    def client(self, host, port, *, tls=True):
        """Return an HTTP client that connects from the workstation."""
        address = self.network[host].address
        _, relayed = self.network.reach(address, port)
        trust = ssl.create_default_context(cafile=self.config / "pki/ca.pem")
        trust.check_hostname = False  # the relay has another address; the page's curl checks the name
        return httpx.Client(
            base_url=f"http{'s' * tls}://127.0.0.1:{relayed}", verify=trust, timeout=60, trust_env=False
        )


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    need(why_not() or netns.why_not())
    need("" if (PROMETHEUS / "usr/bin/prometheus").exists() else "no Prometheus here: make promtool fetches it")
    folder = tmp_path_factory.mktemp("guide")
    with hosts(*HOSTS) as network, contextlib.ExitStack() as stack:
        machines = {
            name: stack.enter_context(real_systemd(folder / name, netns.NAMES / network[name].namespace))
            for name in HOSTS
        }
        deployment = Site(network, machines, folder)
        deployment.follow_page()
        yield deployment


def until(condition, what):
    deadline = time.monotonic() + 90
    while not (result := condition()):
        assert time.monotonic() < deadline, f"not within 90 s: {what}"
        time.sleep(0.2)
    return result


def test_unauthorised_callers_are_refused(site):
    for host, port, path in (("gpu-1", 8443, "/v1/models"), ("gpu-2", 8081, "/metrics"), ("gpu-3", 8070, "/metrics")):
        with site.client(host, port) as client:
            assert client.get(path).status_code == 401
    as_gateway = "ETCDCTL_CERT=pki/gpu-1/gateway.pem ETCDCTL_KEY=pki/gpu-1/gateway.key"
    assert "permission denied" in site.run("workstation", f"! {as_gateway} etcdctl put other value 2>&1")


def test_operators_read_engine_logs(site):
    assert site.run("workstation", "infctl logs group/llama-2").strip()


def test_engines_run_unprivileged(site):
    units = "systemctl list-units --plain --no-legend 'infctl-llama-*' | cut -d ' ' -f 1"
    assert (
        site.run("gpu-3", f"stat -c %U /proc/$(systemctl show --value -p MainPID $({units}))").strip()
        == "infctl-engine"
    )
    as_engine = "setpriv --reuid infctl-engine --regid infctl-engine --clear-groups"
    site.run("gpu-3", f"{as_engine} test ! -r /etc/infctl/daemon.key")
    site.run("gpu-3", f"{as_engine} test -w $(find /run/infctl/node -type s)")  # for its KV events


def test_prometheus_scrapes_every_process_and_has_the_alerts(site):
    with site.client("gpu-3", 9090, tls=False) as prometheus:

        def all_up():
            with contextlib.suppress(httpx.TransportError, json.JSONDecodeError):
                targets = prometheus.get("/api/v1/targets").json()["data"]["activeTargets"]
                return [target["health"] for target in targets] == ["up"] * 5

        until(all_up, "five targets are up")
        assert prometheus.get("/api/v1/rules?type=alert").json()["data"]["groups"]


def test_a_stream_is_unbroken_when_its_rank_is_killed(site):
    """The page's drill has judged this already; here the test kills the rank and compares the text itself."""
    key = {"authorization": f"Bearer {(site.config / 'my-app.key').read_text().strip()}"}
    body = {"model": "llama-3.1-8b", "prompt": "Once", "max_tokens": 160, "temperature": 0, "ignore_eos": True}
    ranks = [pid for pid in site.network["gpu-3"].pids() if "scheduler_TP1" in procfs.title(pid)]
    assert len(ranks) == 1
    with site.client("gpu-1", 8443) as client, site.client("gpu-2", 8443) as other, ThreadPoolExecutor() as pool:
        expected = pool.submit(other.post, "/v1/completions", json=body, headers=key | {"x-infctl-group": "llama-0"})
        pinned = key | {"x-infctl-group": "llama-2"}
        with client.stream("POST", "/v1/completions", json=body | {"stream": True}, headers=pinned) as response:
            assert response.status_code == 200, response.read()
            events = (line.removeprefix("data: ") for line in response.iter_lines() if line.startswith("data: "))
            first = next(events)
            os.kill(ranks[0], signal.SIGKILL)
            chunks = [first, *events]
            end = chunks.pop()
        assert end == "[DONE]"
        text = "".join(json.loads(chunk)["choices"][0]["text"] for chunk in chunks)
        assert text == expected.result().json()["choices"][0]["text"]
    request = response.headers["x-infctl-request-id"]
    gateway = site.machines["gpu-1"]

    def resumed():
        return [line for line in gateway.journal("infctl-gateway").splitlines() if "stream.resumed" in line]

    until(lambda: any(request in line for line in resumed()), "the gateway logs that the stream resumed")


def test_the_runbook_replaces_a_member_and_retires_a_host(site):
    blocks = [block for block in read_blocks("operate/runbooks/etcd-member.md") if block.startswith("# on ")]
    site.run(
        "workstation", "etcdctl move-leader $(etcdctl member list | grep ' gpu-1,' | cut -d , -f 1)"
    )  # no election
    site.run_blocks([block.replace("10.0.0.", site.network["gpu-1"].address[:-1]) for block in blocks])
    assert "can lose 1" in site.run("workstation", "infctl cluster status")
    site.run("gpu-3", "systemctl disable --now infctl-noded")
    site.run("workstation", "until infctl delete node/gpu-3 --confirm gpu-3; do sleep 1; done")
    until(lambda: "gpu-3" not in site.run("workstation", "infctl get nodes"), "the node is in no list")
