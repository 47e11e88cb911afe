"""The commands of the production page and the etcd runbook, and waits for their effects."""

import contextlib
import re
import time

import httpx

from tests.support.clusters.joined_hosts import read_blocks
from tests.support.processes.real_systemd import PROJECT

JOIN = "infctl cluster join --force"
POOL = read_blocks("start/production.md")[1].replace("engine: sglang", "engine: sim")
POOL = POOL.replace("/opt/infctl/sglang/", "/opt/sglang/")
POOL = POOL.replace(
    "  replicas: 2\n", "  replicas: 2\n  placement: {useGpus: false}\n  rollout: {minHealthySeconds: 1}\n"
)


def read_section(title):
    """Return the blocks of a section of the runbook, for root and with --force as above."""
    page = (PROJECT / "docs/operate/runbooks/etcd-member.md").read_text()
    section = page.split(f"\n## {title}\n")[1].partition("\n## ")[0].replace("sudo ", "")
    section = section.replace('"$(command -v infctl)"', "infctl")
    section = re.sub(r"cluster (join|restore)", r"\g<0> --force", section)
    return re.findall(r"^```sh\n(.*?)^```", section, re.DOTALL | re.MULTILINE)


def until(condition, what, every=1.0):
    deadline = time.monotonic() + 240
    while True:
        with contextlib.suppress(httpx.TransportError):
            if result := condition():
                return result
        assert time.monotonic() < deadline, what
        time.sleep(every)


def kill_at(site, host, command, file):
    """Kill the command as soon as it has written the file."""
    site.run(host, f"{command} & until test -e /{file}; do kill -0 $!; sleep 0.01; done; kill -KILL $!; ! wait $!")


def read_launches(site, on="gpu-1"):
    endpoints = [item["status"] for item in site.get("get endpoints", on).get("items", [])]
    return {endpoint["launch"]: endpoint["generation"] for endpoint in endpoints}
