"""The production page and the etcd runbook on four hosts. Each test continues where the one before has ended."""

import contextlib
import hashlib
import re
import shutil
import ssl
import subprocess
import time
from datetime import UTC, datetime, timedelta

import httpx
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace

from infctl.client.hosts.tokens import parse_token
from infctl.client.ops.auth_certs import Holder, issue, load_ca
from tests.root.production_page import JOIN, POOL, kill_at, read_launches, read_section, until
from tests.support.clusters.joined_hosts import JoinedHosts
from tests.support.needs import need
from tests.support.network import netns
from tests.support.network.hosts import hosts
from tests.support.processes.real_systemd import why_not
from tests.support.store.etcd import BINARIES

pytestmark = [pytest.mark.root, pytest.mark.timeout(900)]

CONTROLS = ("gpu-1", "gpu-2", "gpu-3")
WORKER = "gpu-4"
HOSTS = (*CONTROLS, WORKER)
# --force, because the checkout may be where the gateway's user could not read it, which the booted systemd makes up for
INIT = "infctl cluster init --force --certificate-lifetime 3m"
STEPS_TO_ETCD = ("etc/infctl/cluster.json", "etc/infctl/ca.pem", "etc/systemd/system/etcd.service")
STEPS_AFTER_ETCD = ("etc/infctl/keys.yaml", "etc/systemd/system/infctl-noded.service")


REPLACE_HOST, JOIN_CONTROL = read_section("Replace a control host")
(RECOVER_QUORUM,) = read_section("Recover from a lost quorum")
(RESTORE,) = read_section("Restore a snapshot")


def wait_until_whole(site):
    def is_whole():
        status = site.get("cluster status")
        states = [part["state"] for part in status.get("members", []) + status.get("hosts", [])]
        return sorted(states) == ["leader"] + ["up"] * 6

    until(is_whole, "three members and four hosts are up")
    until(lambda: all(site.complete(host, site.key).is_success for host in CONTROLS), "all gateways serve")


def ask(site, host, port, path, *, token="", certificate=None):
    """Call a read API with a token of the cluster, or with the certificate and key that have this stem."""
    tls = ssl.create_default_context(cafile=site.path(host, "etc/infctl/ca.pem"))
    tls.check_hostname = False
    if certificate:
        tls.load_cert_chain(f"{certificate}.pem", f"{certificate}.key")
    headers = {"authorization": f"Bearer {site.path('gpu-1', f'etc/infctl/{token}').read_text()}"} if token else {}
    _, local_port = site.network.reach(site.network[host].address, port)
    return httpx.get(f"https://127.0.0.1:{local_port}{path}", headers=headers, verify=tls, trust_env=False)


@pytest.fixture(scope="module")
def empty_hosts(tmp_path_factory):
    need(why_not() or netns.why_not())
    with hosts(*HOSTS) as network, contextlib.closing(JoinedHosts(network, tmp_path_factory.mktemp("life"))) as site:
        for name in HOSTS:
            site.boot(name)
        yield site


@pytest.fixture
def site(empty_hosts, request):
    yield empty_hosts
    (empty_hosts.folder / f"{request.node.name}.log").write_text(empty_hosts.journals(5000))
    print(empty_hosts.journals(3))


def test_init_checks_first_and_survives_a_kill(site):
    with site.network["gpu-1"].listen(8443):
        assert "port 8443" in site.run("gpu-1", INIT, code=2)
    site.run("gpu-1", f"{INIT} --dry-run; test ! -e /etc/infctl")
    for file in (*STEPS_TO_ETCD, *STEPS_AFTER_ETCD):
        kill_at(site, "gpu-1", INIT, file)
    site.worker_token, site.control_token = re.findall(r"cluster join (\S+)", site.run("gpu-1", INIT))
    site.key = site.path("gpu-1", "etc/infctl/api.key").read_text()


def test_bad_tokens_and_names_are_refused(site):
    expired = site.run("gpu-1", "infctl cluster token new worker --ttl 0.1s")
    revoked = site.run("gpu-1", "infctl cluster token new worker --ttl 30d")
    site.run("gpu-1", f"infctl cluster token revoke {site.get('cluster token ls')['items'][-1]['id']}")
    token = parse_token(site.worker_token)
    for text, message in (
        (expired, "has expired"),
        (revoked, "revoked"),
        (replace(token, ca_digest=bytes(32)).text, "another CA"),
        (replace(token, kind="control").text, "only for the worker"),
    ):
        assert message in site.run(WORKER, f"{JOIN} {text}", code=77)
    assert "already has this name" in site.run(WORKER, f"{JOIN} {token.text} --name gpu-1", code=6)
    for patch, message in (
        ("import time; now = time.time; time.time = lambda: now() + 90", "this clock differs"),
        ("import infctl; infctl.__version__ = str(9.9)", "this host has infctl 9.9"),
    ):
        patched = f"/opt/sglang/bin/python -c '{patch}; from infctl.cli.entry import main; exit(main())'"
        assert message in site.run(WORKER, f"{JOIN.replace('infctl', patched)} {token.text}", code=2)
    rule = f"to {site.network[WORKER].address} ipproto tcp dport 2380 unreachable"
    netns.ip([f"rule add {rule}"], site.network.router)
    assert "cannot reach port 2380" in site.run(WORKER, f"{JOIN} {site.control_token}", code=2)
    assert not site.path(WORKER, "etc/infctl").exists()


def test_hosts_join_and_a_pool_serves(site):
    for file in STEPS_TO_ETCD:
        kill_at(site, "gpu-2", f"{JOIN} {site.control_token}", file)
    assert [member["state"] for member in site.get("cluster status")["members"]].count("joining") == 1
    for file in STEPS_AFTER_ETCD:
        kill_at(site, "gpu-2", f"{JOIN} {site.control_token}", file)
    for host in CONTROLS[1:]:
        site.run(host, f"{JOIN} {site.control_token}")
    site.run(WORKER, f"echo {site.worker_token} | {JOIN} --token-file -")
    site.run("gpu-1", "infctl cordon node/gpu-1; infctl cordon node/gpu-2")  # so that a replica dies with gpu-3
    assert "can lose 1" in site.run("gpu-1", POOL)
    wait_until_whole(site)
    assert site.complete("gpu-2", "wrong").status_code == 401
    assert {path.stem for path in site.path(WORKER, "etc/infctl").glob("*.[kt]*")} == {"daemon", "engine"}
    public = site.run("gpu-1", "find /etc/infctl /var/lib/infctl/snapshots -type f -perm /077 ! -name '*.pem'")
    assert not public


def test_a_login_has_its_role_until_it_is_deleted(site):
    new_token = "infctl cluster token new operator --name amy"
    if BINARIES[-1].version < (3, 5, 33):
        assert "watch all keys" in site.run("gpu-1", new_token, code=6)
    token = site.run("gpu-1", f"{new_token} --allow-unsafe-etcd")
    site.run(WORKER, f"infctl login {token}; infctl login; infctl cordon node/gpu-3; infctl logs group/llama-0")
    site.run(WORKER, "infctl cluster token new control", code=77)
    login = "/root/.config/infctl/logins/default"
    assert not site.run(WORKER, f"find {login} -name '*.token'")
    amy = site.path(WORKER, f"{login[1:]}/user")
    paths = {8070: "/v1/incidents", 8081: "/v1/streams"}
    listeners = [(WORKER, 8070), ("gpu-2", 8070), ("gpu-2", 8081)]

    def ask_all(**credentials):
        return {ask(site, host, port, paths[port], **credentials).status_code for host, port in listeners}

    until(lambda: ask_all(certificate=amy) == {200}, "all hosts know her")
    assert ask_all(token="operator.token") == {401}
    followed = site.run(WORKER, "infctl get endpoints -o name").split()[0].partition("/")[2]
    tls = f"--cacert {login}/ca.pem --cert {login}/user.pem --key {login}/user.key"
    watch = f"etcdctl {tls} --endpoints https://{site.network['gpu-2'].address}:2379 watch --prefix /infctl/v1/default"
    etcd_starts = site.machines["gpu-2"].journal("etcd").count("Started ")
    readers = [
        subprocess.Popen(site.command(WORKER, f"exec timeout 90 {command}"), stdout=subprocess.PIPE)
        for command in (f"infctl logs group/{followed} --follow", f"{watch}/streams/")
    ]
    with site.without_failed_requests(*CONTROLS):
        assert all(reader.stdout.readline() for reader in readers)
        assert all(reader.poll() is None for reader in readers)
        site.run("gpu-1", "infctl delete user/amy --confirm amy")
        for reader in readers:
            reader.communicate(timeout=30)
    until(lambda: ask_all(certificate=amy) == {401}, "all hosts refuse her")
    assert site.machines["gpu-2"].journal("etcd").count("Started ") == etcd_starts
    site.run(WORKER, "infctl get groups", code=77)
    site.run(WORKER, f"infctl login {token}", code=77)


def test_a_control_host_dies_and_is_replaced(site):
    old_files = {suffix: site.path("gpu-3", f"etc/infctl/daemon.{suffix}").read_text() for suffix in ("pem", "key")}
    with site.without_failed_requests("gpu-1", "gpu-2"):
        site.cut_power("gpu-3")
        site.power_on("gpu-3")
        until(lambda: site.get("cluster status").get("quorum"), "a leader")
        token = site.run("gpu-1", REPLACE_HOST).split()[-1]
        assert "gpu-3" not in str(site.get("cluster status"))
        site.run("gpu-3", f"echo {token} >control.token\n{JOIN_CONTROL}")
        wait_until_whole(site)
    old_files["pem"] = sign_again(site, old_files["pem"], timedelta(days=1))  # or it might merely have expired
    for suffix, text in old_files.items():
        site.machines["gpu-3"].write(f"/root/old.{suffix}", text, 0o600)
    as_old_host = "INFCTL_ETCD_CA=/etc/infctl/ca.pem INFCTL_ETCD_CERT=old.pem INFCTL_ETCD_KEY=old.key"
    command = f"! {as_old_host} infctl get groups --endpoints {site.network['gpu-1'].address}:2379 2>&1"
    assert "denied" in site.run("gpu-3", command).lower()


def test_a_snapshot_from_before_a_rollout_is_restored(site):
    with site.without_failed_requests(*CONTROLS):
        old_key = site.run("gpu-1", "infctl auth key new old --in-cluster --set concurrent=2")
        until(lambda: site.complete("gpu-2", old_key).is_success, "the key arrives")
        snapshot = site.run("gpu-2", "infctl cluster snapshot")
        site.run("gpu-1", "infctl auth key revoke $(infctl auth key ls | awk '$2 == \"old\" {print $1}')")
        roll_out = POOL.replace("engine: sim", "engine: sim, maxQueued: 65").partition("INFCTL_API_KEY")[0]
        site.run("gpu-1", roll_out)
        before = read_launches(site)
        assert len(before) == 2

        assert "damaged" in site.run("gpu-2", f"head -c -1 {snapshot} >cut; SNAPSHOT=cut\n{RESTORE}", code=2)
        ca_digest = parse_token(site.worker_token).ca_digest.hex().encode()
        foreign = site.path("gpu-2", snapshot[1:]).read_bytes()[:-32].replace(ca_digest, b"0" * len(ca_digest))
        site.path("gpu-2", "root/foreign").write_bytes(foreign + hashlib.sha256(foreign).digest())
        assert "another cluster" in site.run("gpu-2", f"SNAPSHOT=foreign\n{RESTORE}", code=2)
        assert "empty" in site.run("gpu-2", RESTORE, code=2)
        site.run("gpu-2", f"SNAPSHOT={snapshot}\n{RESTORE}")
        wait_until_whole(site)
        until(lambda: read_launches(site).keys() == before.keys(), "the same launches")
        assert all(generation > before[launch] for launch, generation in read_launches(site).items())
        assert "etcd has lost history" in site.run("gpu-1", "! infctl doctor")
        assert site.complete("gpu-2", old_key).status_code == 401
        set_aside = "cd /var/lib/etcd/infctl.old-*; ls"
        until(lambda: site.run("gpu-2", set_aside) == "snapshot.db", "the old data has lost its prompts")
        site.run("gpu-1", roll_out.replace("infctl rollout", "infctl controller resume\ninfctl rollout"))
        assert read_launches(site).keys() == before.keys()


def test_certificates_have_renewed_twice(site):
    def have_renewed():
        return all(site.machines[host].journal("infctl-cluster").count("renewed") >= 2 for host in ("gpu-1", WORKER))

    with site.without_failed_requests(*CONTROLS):
        until(have_renewed, "two renewals")
    as_engine = "setpriv --reuid infctl-engine --regid infctl-engine --clear-groups"
    site.run(WORKER, f"{as_engine} test -r /run/infctl/node/tls/key.pem")  # its daemon has restarted since the launch
    checks = [check["message"] for check in site.get("doctor")["checks"] if check["check"] == "certificates"]
    assert all(owner in str(checks) for owner in ("etcd ", "group/", "peer port", f"on node/{WORKER}")), checks
    assert "expired" not in str(checks)
    metrics = ask(site, "gpu-1", 8070, "/metrics", token="viewer.token").text
    assert time.time() < float(re.search(r'expiry_seconds{file="/etc/infctl/etcd.pem"} (\S+)', metrics)[1])
    assert all(host["lastSnapshot"] for host in site.get("cluster status")["hosts"][:2])


def sign_again(site, pem, time_left):
    now = datetime.now(UTC)
    ca, ca_key = load_ca(site.path("gpu-1", "etc/infctl"), now)
    old = x509.load_pem_x509_certificate(pem.encode())
    holder = Holder("", "daemon", old.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)[0].value)
    new = issue(holder, old.public_key(), ca, ca_key, now - timedelta(days=1), now + time_left)
    return new.public_bytes(Encoding.PEM).decode()


def expire_certificates(site, host):
    for path in site.path(host, "etc/infctl").glob("*.pem"):
        if path.stem != "ca":
            path.write_text(sign_again(site, path.read_text(), timedelta(days=-1)))


def test_everything_returns_after_a_power_loss_that_outlasts_certificates(site):
    disks = {host: site.cut_power(host) for host in HOSTS}
    for host in HOSTS:
        site.power_on(host, disks[host])
    for host in ("gpu-1", WORKER):
        expire_certificates(site, host)
    for host in HOSTS:
        site.start_units(host)
    wait_until_whole(site)
    until(lambda: len(read_launches(site)) == 2, "both replicas")


def test_one_host_recovers_the_quorum_and_another_leaves(site):
    before = read_launches(site)
    with site.without_failed_requests("gpu-1"):
        for host in CONTROLS[1:]:
            site.cut_power(host)
        assert site.get("cluster status")["quorum"] is False
        site.run(WORKER, "systemctl stop infctl-cluster")  # so that it hears of the new etcd only after its lease
        site.run("gpu-1", RECOVER_QUORUM)
        until(lambda: not read_launches(site), "the leases have expired")
        time.sleep(5)  # longer than a gateway trusts its last probe
        site.run(WORKER, "systemctl start infctl-cluster")
        until(lambda: read_launches(site).keys() & before.keys(), "the worker's launch is back")
    assert "still in the cluster" in site.run(WORKER, f"infctl cluster leave --confirm {WORKER}", code=6)
    tls = "--cacert /etc/infctl/ca.pem --cert /etc/infctl/daemon.pem --key /etc/infctl/daemon.key"
    watch = f"etcdctl {tls} --endpoints https://{site.network['gpu-1'].address}:2379 watch --prefix /infctl/v1/default"
    watcher = subprocess.Popen(site.command(WORKER, f"exec timeout 90 {watch}/gateways/"), stdout=subprocess.PIPE)
    assert watcher.stdout.readline()
    site.run("gpu-1", f"infctl delete node/{WORKER} --force --confirm {WORKER}")
    watcher.communicate(timeout=30)
    site.run(WORKER, f"infctl cluster leave --confirm {WORKER}")
    assert not site.run(WORKER, "ls /etc/infctl; ! pgrep -u infctl-engine")
    assert WORKER not in str(site.get("cluster status"))


def test_a_new_machine_restores_a_snapshot_that_is_newer_than_its_files(site):
    shutil.copytree(site.path("gpu-1", "etc/infctl"), site.folder / "backup/infctl")
    new_key = site.run("gpu-1", "infctl auth key new later --in-cluster")
    shutil.copy(site.path("gpu-1", site.run("gpu-1", "infctl cluster snapshot")[1:]), site.folder / "backup/snapshot")
    site.cut_power("gpu-1")
    site.power_on("gpu-1")
    shutil.copytree(site.folder / "backup", site.path("gpu-1", "root/backup"))
    site.run("gpu-1", f"cp -r backup/infctl /etc; SNAPSHOT=backup/snapshot\n{RESTORE}")
    until(lambda: site.complete("gpu-1", new_key).status_code != 401, "the newer key is accepted")
    assert site.get("cluster status")["quorum"]


def test_an_emptied_etcd_locks_no_client_out(site):
    tls = "--cacert ca.pem --cert control.pem --key control.key"
    endpoint = f"https://{site.network['gpu-1'].address}:2379"
    site.run("gpu-1", f"cd /etc/infctl; etcdctl {tls} --endpoints {endpoint} del --prefix /infctl")
    until(lambda: "has been emptied" in site.machines["gpu-1"].journal("infctl-cluster"), "the agent notices")
    assert "first" in site.path("gpu-1", "etc/infctl/keys.yaml").read_text()
    assert site.complete("gpu-1", site.key).status_code != 401
