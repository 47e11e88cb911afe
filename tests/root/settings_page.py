"""The commands with which the manual sets up two hosts, changes their settings and upgrades them."""

import json
import re

from tests.support.clusters.joined_hosts import read_blocks
from tests.support.clusters.sudo_hosts import NAME
from tests.support.network.certs import Authority

CONTROL, WORKER = "gpu-1", "gpu-2"
INIT, JOIN, _ = re.sub(" --install-sglang| *#.*", "", read_blocks("../README.md")[2]).splitlines()
TOUR, CERTIFICATE, VALKEY, HUB_TOKEN = read_blocks("operate/settings.md")
UPGRADE = read_blocks("operate/runbooks/upgrade.md")[0].splitlines()[1]


def give_certificate(site, host):
    """Return the CA of the company's certificate."""
    company = Authority(site.folder / "company")
    site.give(host, "chain.pem", company.issue("llm", host=f"DNS:{NAME}").read_text())
    site.give(host, "key.pem", (company.folder / "llm.key").read_text())
    return (company.folder / "ca.pem").read_text()


def read_warnings(site, check):
    checks = json.loads(site.as_amy(CONTROL, "infctl doctor -o json 2>/dev/null", code=None))["checks"]
    return [entry["message"] for entry in checks if entry["check"] == check and entry["answer"] != "ok"]
