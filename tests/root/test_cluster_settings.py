"""A user with sudo sets up a control host and a worker from her home, changes their settings and upgrades them."""

import contextlib
import re

import pytest

from tests.root.production_page import POOL, until
from tests.root.settings_page import (
    CERTIFICATE,
    CONTROL,
    HUB_TOKEN,
    INIT,
    JOIN,
    UPGRADE,
    WORKER,
    give_certificate,
    read_warnings,
)
from tests.support.clusters.sudo_hosts import IGNORE_RESET, NAME, PIPX_VENV, SudoHosts, build_environment, trust_only
from tests.support.needs import need
from tests.support.network import netns
from tests.support.network.hosts import hosts
from tests.support.processes.real_systemd import PROJECT, why_not

pytestmark = [pytest.mark.root, pytest.mark.timeout(900), IGNORE_RESET]

LEAVE = f"sudo infctl cluster leave --confirm {CONTROL}"
SECRET = "hf_not_a_real_token"


@pytest.fixture(scope="module")
def two_hosts(tmp_path_factory):
    need(why_not() or netns.why_not())
    folder = tmp_path_factory.mktemp("settings")
    environment = build_environment(PROJECT, folder / "environment")
    with hosts(CONTROL, WORKER) as network, contextlib.closing(SudoHosts(network, folder)) as site:
        for name in (CONTROL, WORKER):
            site.boot(name)
            site.pipx_install(name, environment)
        yield site


@pytest.fixture
def site(two_hosts, request):
    yield two_hosts
    (two_hosts.folder / f"{request.node.name}.log").write_text(two_hosts.journals(5000))


def test_the_readmes_commands_make_a_cluster_and_a_newcomer_gets_its_settings(site):
    worker_token, _ = re.findall(r"cluster join (\S+)", site.as_amy(CONTROL, INIT))
    site.key = site.path(CONTROL, "etc/infctl/api.key").read_text()
    site.ca = site.path(CONTROL, "etc/infctl/ca.pem").read_text()
    site.give(CONTROL, "hf.token", SECRET)
    assert SECRET not in site.as_amy(CONTROL, HUB_TOKEN + "infctl cluster config show")
    site.as_amy(WORKER, JOIN.replace("TOKEN", worker_token))
    assert "NRestarts=0" in site.run(WORKER, "systemctl show infctl-noded")
    assert site.run(WORKER, "cat /etc/infctl/settings/node-*/hub.tokenFile") == SECRET
    assert site.machines[WORKER].journal("infctl-noded").count("Started ") == 1
    site.as_amy(CONTROL, POOL)
    assert "/home" not in site.run(CONTROL, "systemctl show -p ExecStart infctl-{cluster,gateway,noded}")
    assert not site.run(CONTROL, "find /home/amy ! -user amy; find /opt/infctl ! -user root")
    bytecode = "lib/*/site-packages/infctl/__pycache__/__init__.*.pyc"
    site.run(CONTROL, f"cmp /{PIPX_VENV}/{bytecode} /opt/infctl/*/{bytecode}")  # it was not compiled again
    site.as_amy(WORKER, "sudo infctl cluster upgrade --dry-run; test ! -e .config/infctl")


def test_a_second_init_applies_its_flags(site):
    assert "is named default" in site.as_amy(CONTROL, f"{INIT} --cluster other", code=6)
    site.as_amy(CONTROL, f"{INIT} --gateway-name {NAME}")
    until(lambda: site.is_ready(CONTROL, trust_only(site.ca)), "the certificate has the name")


def test_a_change_that_fails_goes_back(site):
    company = give_certificate(site, CONTROL)
    site.run(CONTROL, "install -m 600 /home/amy/key.pem /etc/key.pem")
    site.run(CONTROL, "install -m 600 -o infctl-gateway /home/amy/key.pem /tmp")  # the service has a /tmp of its own
    site.run(CONTROL, "mkdir /srv/only-here")
    with site.under_load([CONTROL], site.ca, company):
        for change, reason in (
            ("gateway.tls.cert=@chain.pem gateway.tls.key=/etc/key.pem", "/etc/key.pem"),
            ("gateway.requestStore.url=valkey://127.0.0.1:9", "127.0.0.1:9"),
            ("gateway.tls.cert=@chain.pem gateway.tls.key=/tmp/key.pem", "infctl-gateway does not start"),
            ("gateway.workers=2 node.hub.cacheDir=/srv/only-here", f"{WORKER}: infctl-noded does not start"),
        ):
            assert reason in site.as_amy(CONTROL, f"infctl cluster config set {change}", code=2)
    assert "gateway." not in site.as_amy(CONTROL, "infctl cluster config show")
    assert "workers" not in site.run(CONTROL, "cat /etc/infctl/gateway.cluster.yaml")
    assert not read_warnings(site, "settings")


def test_the_companys_certificate_stays_on_the_control_hosts(site):
    company = give_certificate(site, CONTROL)
    with site.under_load([CONTROL], site.ca, company):
        site.as_amy(CONTROL, CERTIFICATE)
    site.stream(CONTROL, trust_only(company))
    assert site.run(WORKER, "ls /etc/infctl/settings/*/ | grep -c tls || true") == "0"
    assert not site.run(CONTROL, "find /etc/infctl/settings -type f -perm /077")
    site.company = company
    site.as_amy(CONTROL, POOL[POOL.index("INFCTL_API_KEY") :])
    deployed = site.as_amy(CONTROL, "infctl deploy /models/llama-3.1-8b --name other --engine sim")
    assert f"curl https://{NAME}:8443/" in deployed and "--cacert" not in deployed


def test_doctor_shows_edited_files(site):
    site.run(WORKER, "echo 'logLevel: debug' >>/etc/infctl/node.yaml")
    until(lambda: "debug" in site.as_amy(CONTROL, "infctl cluster config diff"), "the worker reports its edit")
    assert read_warnings(site, "settings") == ["node.logLevel is the default on gpu-1; debug on gpu-2"]
    site.as_amy(CONTROL, "infctl cluster config set node.logLevel=warning")
    assert read_warnings(site, "settings") == ["the cluster's settings override node.logLevel of node/gpu-2"]


def test_the_access_log_needs_no_edit_of_the_unit_and_usage_outlasts_restarts(site):
    def count_requests():
        rows = site.as_amy(CONTROL, "infctl usage --by key -o csv --no-headers").splitlines()
        return next(int(row.split(",")[3]) for row in rows if row.startswith("first,"))

    log = "/var/log/infctl-gateway/access.log"
    site.as_amy(CONTROL, f"infctl cluster config set gateway.accessLog={log}")
    before = count_requests()
    site.stream(CONTROL, trust_only(site.company))
    until(lambda: '"outcome":"completed"' in site.run(CONTROL, f"cat {log}"), "the log has the request")
    until(lambda: count_requests() == before + 1, "usage has it too")


def test_an_upgrade_goes_back_if_a_service_fails(site):
    package = next(site.path(CONTROL, PIPX_VENV).glob("lib/*/site-packages/infctl_daemon"))
    show = "systemctl show -p ExecStart infctl-{cluster,gateway,noded} | grep -o '/opt/infctl/[^/]*' | sort -u"
    old = site.run(CONTROL, show)
    source = (package / "__init__.py").read_text()
    with site.under_load([CONTROL], site.company):
        (package / "__init__.py").write_text(source + "import os\nif 'RUNTIME_DIRECTORY' in os.environ: os._exit(2)\n")
        has_begun = f"until ! grep -q {old} /etc/systemd/system/infctl-noded.service; do sleep 0.05; done"
        site.run(CONTROL, f"PYTHONPATH= /{PIPX_VENV}/bin/infctl cluster upgrade & {has_begun}; kill -KILL $!")
        assert "infctl-noded does not start" in site.as_amy(CONTROL, UPGRADE, code=1)
        assert site.run(CONTROL, show) == old
        site.run(CONTROL, "systemctl is-active --quiet infctl-noded")
        (package / "__init__.py").write_text(source + "\n")
        site.as_amy(CONTROL, UPGRADE)
    new = site.run(CONTROL, show)
    assert new != old and site.run(CONTROL, "readlink /usr/local/bin/infctl") == f"{new}/bin/infctl"


def test_the_only_control_host_leaves_by_force_and_its_backup_restores(site):
    assert f"still has node/{WORKER}" in site.as_amy(CONTROL, LEAVE, code=6)
    site.stream(CONTROL, trust_only(site.company))
    new_key = site.as_amy(CONTROL, "infctl auth key new last --in-cluster 2>/dev/null")  # in no earlier snapshot
    assert "model llama-3.1-8b will not answer" in site.as_amy(CONTROL, f"{LEAVE} --force")
    site.as_amy(CONTROL, "sudo infctl cluster restore /var/lib/infctl/snapshots.old-* --confirm default")
    site.key = new_key.strip()
    until(lambda: WORKER in site.run(CONTROL, "infctl get groups | grep Ready || true"), "the worker is back")
    site.stream(CONTROL, trust_only(site.company))


def test_a_new_cluster_on_the_same_host_logs_her_in_again(site):
    site.as_amy(CONTROL, f"sudo infctl delete node/{WORKER} --force --confirm {WORKER}; {LEAVE}")
    assert not site.run(CONTROL, "ls /etc/infctl")
    site.as_amy(CONTROL, INIT.replace("sudo", "sudo -E") + "; infctl cluster status; sudo infctl cluster status")
    assert not site.run(CONTROL, "find /home/amy/.config ! -user amy")


def test_a_purge_leaves_only_the_models(site):
    site.run(WORKER, "touch /var/cache/infctl/huggingface/model")
    output = site.as_amy(WORKER, f"sudo infctl cluster leave --purge --force --confirm {WORKER}")
    assert "kept /var/cache/infctl/huggingface" in output and "Traceback" not in output
    folders = "/etc /opt /run /usr/local/bin /var/lib /var/cache"
    left = site.run(WORKER, f"find {folders} -maxdepth 3 -name 'infctl*' ! -name '*.lock' ! -path '/run/systemd/*'")
    assert set(left.split()) - {"/run/infctl-prepared"} == {"/var/cache/infctl"}  # the first is the test's own
