"""A cluster's first month, with the commands of the README and the runbooks, and without editing a file.

Three control hosts serve under one name. Each test continues where the one before has ended.
"""

import contextlib
import io
import re
import shutil
import subprocess
import tarfile

import pytest

from tests.compat.release import RELEASES
from tests.root.production_page import POOL, until
from tests.root.settings_page import CERTIFICATE, JOIN, UPGRADE, VALKEY, give_certificate, read_warnings
from tests.support.clusters.joined_hosts import read_blocks
from tests.support.clusters.sudo_hosts import IGNORE_RESET, NAME, SudoHosts, build_environment, trust_only
from tests.support.needs import need
from tests.support.network import netns
from tests.support.network.hosts import OBSERVER, hosts, reap
from tests.support.processes.real_systemd import PROJECT, why_not
from tests.support.store.valkey import PASSWORD, need_server

pytestmark = [pytest.mark.root, pytest.mark.long, pytest.mark.timeout(1200), IGNORE_RESET]

FIRST_HOSTS = ("gpu-1", "gpu-2", "gpu-3")
REPLACEMENT, LAST_RESORT = "gpu-4", "gpu-5"
GATEWAYS = (*FIRST_HOSTS, REPLACEMENT)
WITH_SUDO = 'sudo "$(command -v infctl)"'
BEFORE_REBOOT, AFTER_REBOOT, *_ = read_blocks("operate/runbooks/drain-node.md")
REMOVE_HOST, _, _, _, BACK_UP, RESTORE, *_ = read_blocks("operate/runbooks/etcd-member.md")
WITH_VALKEY = VALKEY.splitlines()[-1] + "\n"


def build_old_environment(folder):
    release = RELEASES[-1]
    archive = subprocess.run(["git", "archive", release.commit], cwd=PROJECT, capture_output=True, timeout=60)
    need(f"the git history lacks {release.version}" if archive.returncode else "")
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as tar:
        tar.extractall(folder / "source")
    return build_environment(folder / "source", folder / "old")


@pytest.fixture(scope="module")
def month(tmp_path_factory):
    need(why_not() or netns.why_not())
    folder = tmp_path_factory.mktemp("month")
    with hosts(*GATEWAYS, LAST_RESORT) as network, contextlib.closing(SudoHosts(network, folder)) as site:
        site.environment = build_environment(PROJECT, folder / "new")
        valkey = network[OBSERVER]
        flags = ["--bind", valkey.address, "--requirepass", PASSWORD, "--maxmemory", "256mb", "--save", ""]
        server = valkey.popen([need_server(), *flags], cwd=folder, stdout=subprocess.DEVNULL)
        try:
            yield site
        finally:
            reap(server)


@pytest.fixture
def site(month, request):
    yield month
    (month.folder / f"{request.node.name}.log").write_text(month.journals(5000))


def set_up_home(site, host):
    site.pipx_install(host, site.environment)
    site.give(host, "valkey.password", PASSWORD)


def wait_until_whole(site, names):
    def is_whole():
        status = site.get("cluster status")
        return sorted(part["state"] for part in status.get("members", []) + status.get("hosts", [])) == states

    states = ["leader"] + ["up"] * 5
    until(is_whole, "three members and three hosts are up")
    until(lambda: len(site.get("get endpoints").get("items", [])) == 2, "both replicas serve")
    until(lambda: all(site.is_ready(name, trust_only(site.ca)) for name in names), "all gateways are ready")


def read_launches(site):
    return {item["status"]["launch"] for item in site.get("get endpoints")["items"]}


def test_a_cluster_of_the_last_release_is_upgraded(site):
    old = build_old_environment(site.folder)
    for host in FIRST_HOSTS:
        site.boot(host)
        site.pipx_install(host, old)
    _, token = re.findall(
        r"cluster join (\S+)", site.as_amy("gpu-1", f"{WITH_SUDO} cluster init --gateway-name {NAME}")
    )
    for host in FIRST_HOSTS[1:]:
        site.as_amy(host, f"{WITH_SUDO} cluster join {token}")
    site.key = site.path("gpu-1", "etc/infctl/api.key").read_text()
    site.ca = site.path("gpu-1", "etc/infctl/ca.pem").read_text()
    site.as_amy("gpu-1", POOL.partition("INFCTL_API_KEY")[0])
    wait_until_whole(site, FIRST_HOSTS)
    launches = read_launches(site)
    with site.under_load(GATEWAYS, site.ca):
        for host in FIRST_HOSTS:
            if host == FIRST_HOSTS[-1]:
                until(lambda: "the agent of node/gpu-3" in str(read_warnings(site, "versions")), "doctor names it")
            set_up_home(site, host)
            site.as_amy(host, UPGRADE)
    assert read_launches(site) == launches
    until(lambda: not read_warnings(site, "versions"), "all run the new version")


def test_it_switches_to_the_companys_certificate_valkey_and_workers(site):
    company = give_certificate(site, "gpu-1")
    with site.under_load(GATEWAYS, site.ca, company):
        site.as_amy("gpu-1", CERTIFICATE)
        site.as_amy("gpu-1", VALKEY.replace("valkey.internal", site.network[OBSERVER].address))
    site.ca = company
    site.as_amy("gpu-1", POOL[POOL.index("INFCTL_API_KEY") :])
    until(lambda: "gpu-3-w2" in site.as_amy("gpu-1", WITH_VALKEY + "infctl describe gateway/gpu-3"), "two workers")


def test_each_host_reboots_and_catches_up_before_it_serves(site):
    with site.under_load(GATEWAYS, site.ca):
        for seconds, (host, other) in enumerate(zip(FIRST_HOSTS, ("gpu-2", "gpu-1", "gpu-1"), strict=True), 10):
            assert "etcd" in site.as_amy(other, WITH_VALKEY + BEFORE_REBOOT.replace("gpu-3", host))
            disk = site.cut_power(host)
            until(lambda: "down" in str(site.get("cluster status", on=other).get("hosts")), "its lease has expired")  # noqa: B023
            site.as_amy(other, f"infctl cluster config set gateway.keepAliveSeconds={seconds}")
            site.power_on(host, disk)
            site.run(host, "systemctl daemon-reload; systemctl start multi-user.target")
            assert str(seconds) in site.path(host, "etc/infctl/gateway.cluster.yaml").read_text()
            site.as_amy(other, WITH_VALKEY + AFTER_REBOOT.replace("gpu-3", host))
            wait_until_whole(site, FIRST_HOSTS)
            assert site.machines[host].journal("infctl-gateway").count("Started ") == 1


def test_a_control_host_is_replaced_and_has_the_same_settings(site):
    survivors = ("gpu-1", "gpu-2", REPLACEMENT)
    with site.under_load(survivors, site.ca):  # a gateway's own streams die with its host
        site.cut_power("gpu-3")
        until(lambda: site.get("cluster status").get("quorum"), "a leader")
        token = site.as_amy("gpu-1", REMOVE_HOST).split()[-1]
        site.boot(REPLACEMENT)
        set_up_home(site, REPLACEMENT)
        output = site.as_amy(REPLACEMENT, JOIN.replace("TOKEN", token))
        assert "amy is logged in" in output, output
        wait_until_whole(site, survivors)
    assert len({site.stream(host, trust_only(site.ca), **{"idempotency-key": "once"}) for host in survivors}) == 1
    assert "the same settings" in site.as_amy(REPLACEMENT, "infctl cluster config diff")


def test_a_backup_is_restored_on_a_new_host(site):
    site.as_amy("gpu-1", f"BACKUP=/srv/shared\n{BACK_UP}")
    backup = site.machines["gpu-1"].shared
    for host in list(site.machines):
        site.cut_power(host)
    site.boot(LAST_RESORT)
    set_up_home(site, LAST_RESORT)
    shutil.copytree(backup, site.machines[LAST_RESORT].shared, dirs_exist_ok=True)
    site.as_amy(LAST_RESORT, f"BACKUP=/srv/shared\n{RESTORE}")
    site.as_amy(LAST_RESORT, "infctl controller resume")
    until(lambda: site.is_ready(LAST_RESORT, trust_only(site.ca)), "the pool serves again")
    site.stream(LAST_RESORT, trust_only(site.ca))
