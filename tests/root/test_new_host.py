"""The only control host is lost, and the etcd runbook restores its backup on a host with another name and address."""

import contextlib
import re
import shutil

import pytest

from tests.root.production_page import JOIN, POOL, kill_at, read_launches, read_section, until
from tests.support.clusters.joined_hosts import JoinedHosts
from tests.support.needs import need
from tests.support.network import netns
from tests.support.network.hosts import hosts
from tests.support.processes.real_systemd import why_not

pytestmark = [pytest.mark.root, pytest.mark.timeout(600)]

HOSTS = (OLD, WORKER, NEW) = ("gpu-1", "gpu-2", "gpu-9")
BACK_UP, RESTORE, RESUME = (f"BACKUP=/root\n{block}" for block in read_section("Restore a backup on a new host"))
NEW_TOKEN, POINT_WORKER, POINT_LOGIN = read_section("Point workers, tokens and logins at a new control host")
REVOKE = "infctl auth key revoke $(infctl auth key ls | awk '$2 == \"{}\" {{print $1}}')"


def count_revocations(site, host, folder):
    path = site.path(host, f"{folder}/revocations")
    return len(path.read_text().splitlines()) if path.exists() else 0


@pytest.fixture
def site(tmp_path):
    """A cluster with one replica on each of its two hosts. The third host is bare, and has the backup."""
    need(why_not() or netns.why_not())
    with hosts(*HOSTS) as network, contextlib.closing(JoinedHosts(network, tmp_path)) as site:
        for name in HOSTS:
            site.boot(name)
        output = site.run(OLD, "infctl cluster init --force --gateway-name llm.test")
        assert "https://llm.test:8443" in output
        site.worker_token, site.control_token = re.findall(r"cluster join (\S+)", output)
        site.key = site.path(OLD, "etc/infctl/api.key").read_text()
        site.run(WORKER, f"{JOIN} {site.worker_token}")
        token = site.run(OLD, "infctl cluster token new operator --name amy --allow-unsafe-etcd")
        site.run(WORKER, f"infctl login {token}")
        site.run(OLD, POOL.partition("INFCTL_API_KEY")[0])
        site.launches = read_launches(site)
        site.revoked_keys = [site.run(OLD, f"infctl auth key new {name} --in-cluster") for name in ("early", "late")]
        site.run(NEW, "infctl login " + site.run(OLD, "infctl cluster token new admin --name bob"))
        site.run(NEW, "rm -r .config/infctl")
        site.run(OLD, BACK_UP)
        assert not site.run(OLD, "find snapshots -perm /077")
        site.run(OLD, REVOKE.format("early"))
        until(lambda: count_revocations(site, OLD, "var/lib/infctl/snapshots/infctl") == 3, "with two used tokens")
        shutil.copytree(site.path(OLD, "var/lib/infctl/snapshots"), site.path(NEW, "root/snapshots"))
        site.run(OLD, REVOKE.format("late") + "; infctl delete user/bob --confirm bob")
        until(lambda: count_revocations(site, WORKER, "etc/infctl") == 5, "only the worker knows of these")
        yield site
        (tmp_path / "journals.log").write_text(site.journals(5000))


def check_serves_again(site):
    def read_states():
        return {host["name"]: host["state"] for host in site.get("cluster status", on=NEW)["hosts"]}

    until(lambda: site.complete(NEW, site.key).is_success, "the old key works")
    for key in site.revoked_keys:
        until(lambda key=key: site.complete(NEW, key).status_code == 401, "the revoked key is refused")
    until(lambda: "bob" not in str(site.get("cluster status", on=NEW)), "the deleted person is gone")
    until(lambda: read_states() == {WORKER: "up", NEW: "up"}, "the worker's daemon has followed its agent")
    until(lambda: read_launches(site, on=NEW).keys() & site.launches.keys(), "the worker's engine has kept running")
    status = site.get("cluster status", on=WORKER)  # as amy
    assert {host["name"] for host in status["hosts"]} == {WORKER, NEW}
    assert [member["name"] for member in status["members"]] == [NEW]
    site.run(NEW, RESUME)


def test_a_worker_and_a_login_are_pointed_at_the_new_host(site):
    assert "still runs" in site.run(NEW, RESTORE, code=6)
    assert not site.path(NEW, "etc/infctl").exists()
    site.cut_power(OLD)
    assert "Lost: all journals" in site.run(NEW, f"exec 2>&1\n{RESTORE}")
    assert site.complete(NEW, site.revoked_keys[0]).status_code == 401
    assert "bob" in str(site.get("cluster status", on=NEW))
    assert not site.run(NEW, "find /etc/infctl -type f -perm /077 ! -name '*.pem'")
    site.machines[WORKER].write("/root/worker.token", site.run(NEW, NEW_TOKEN), 0o600)
    site.run(WORKER, f"CONTROL={site.network[NEW].address}\n{POINT_WORKER}{POINT_LOGIN}")
    check_serves_again(site)


@pytest.mark.long
def test_everything_finds_the_new_host_by_the_gateways_name(site):
    shutil.copytree(site.path(OLD, "etc/infctl"), site.path(NEW, "etc/infctl"))  # as for a backup of 0.4.0
    disk = site.cut_power(OLD)
    assert "move /etc/infctl" in site.run(NEW, f"rm -r snapshots/infctl\n{RESTORE}", code=2)
    site.run(NEW, "mv /etc/infctl snapshots/")
    for file in ("etc/infctl/cluster.json", "etc/systemd/system/etcd.service", "etc/infctl/keys.yaml"):
        kill_at(site, NEW, RESTORE.strip(), file)
    site.run(NEW, RESTORE)
    change_dns = f"echo {site.network[NEW].address} llm.test >>/etc/hosts"
    site.run(WORKER, f"{change_dns}; touch -d '11 minutes ago' .config/infctl/logins/default/cluster.json")
    check_serves_again(site)
    until(lambda: len(read_launches(site, on=NEW).keys() - site.launches.keys()) == 1, "the lost replica is replaced")
    site.run(WORKER, f"{JOIN} {site.worker_token} --dry-run")

    site.power_on(OLD, disk)  # it was not lost after all
    site.start_units(OLD)
    site.run(OLD, f"{JOIN} {site.control_token} --control {site.network[NEW].address}")
    members = site.get("cluster status", on=NEW)["members"]
    assert sorted(member["state"] for member in members) == ["leader", "up"]
    until(lambda: site.complete(OLD, site.key).is_success, "its gateway serves")
    site.run(NEW, f"infctl cluster snapshot; infctl cluster leave --force --confirm {NEW}")
    assert "/snapshots.old-" in site.run(NEW, "find /etc/infctl /var/lib/infctl -name ca.key")
    assert not site.run(NEW, "ls /etc/infctl")
