"""What `infctl doctor` must say about a drill's faults, and which of its findings count against the drill.

A finding is a line such as `warn nodes: node/a is not responding`.
"""

import re
from collections.abc import Collection, Sequence

from infctl.domain.drill.model import Act, Fault, Part
from infctl.domain.drill.plan import Hit

_ADDRESS = re.compile(r"\b(?:pool|group|node|gateway|gpu|stream)/[\w.-]+")
_UNRELATED = re.compile(r"\w+ (?:etcd: \d+ of \d+ endpoints respond|compaction:)")  # they follow load and time


def expect_finding(hit: Hit) -> str:
    """Return a regular expression for the finding that names the fault, or "" if the cluster has no fault."""
    addresses = _ADDRESS.findall(hit.what)
    target = rf"{re.escape(addresses[0])}(?![\w-])" if addresses else ""
    match hit.fault.act, hit.fault.part:
        case Act.XID_79, _:
            return rf"gpus: .*{target}|faults: .*{re.escape(hit.launches[0])} .*Xid 79"
        case Act.FREEZE, Part.RANK | Part.WORKER | Part.PREFILL | Part.DECODE:
            return rf"faults: .*{re.escape(hit.launches[0])} .*: hang|groups: .*{target}.* is suspect"
        case _, Part.RANK | Part.WORKER | Part.PREFILL | Part.DECODE:
            # by its launch, so that neither an earlier fault counts nor a quick recovery hides this one
            return rf"faults: .*{re.escape(hit.launches[0])} .*: process-exited"
        case Act.FULL_DISK, _:
            return "hosts: .* cannot be written"
        case Act.FREEZE, Part.DAEMON:
            return "leases: node/.* is renewing late|nodes: .* is not responding"
        case _, Part.DAEMON | Part.HOST | Part.WORKER_ETCD:
            return f"nodes: {target}.* is not responding"
        case _, Part.GATEWAY | Part.GATEWAY_ETCD:
            return f"gateways: {target} has stopped reporting|orphans: .* is gone: .*{target}"
        case _, Part.TO_WORKER | Part.FROM_WORKER:
            return f"(?:avoids|a request failed on) {target}"
        case _, Part.KV_TRANSFER:
            return f"a request failed on {target}: kv-transfer"
        case Act.BURST, Part.CONVERSATIONS:
            return "caches: .* live contexts need"
        case Act.BURST, _:
            return "sheds requests"
    return {
        Part.ETCD: "etcd: .* is not responding",
        Part.REQUEST_STORE: "bad request-store: ",
        Part.KV_INDEX: "lost the KV feed",
        Part.KV_STORE: "kv store: .* cannot use the store's folder",
        Part.GROUPS: "operations: the restart of group/",
        Part.REPLICAS: f"operations: {target}: rollout progressing",
        Part.CONTROLLER: "controller: paused",
    }.get(hit.fault.part, "")


def is_hidden(fault: Fault, faults: Sequence[Fault]) -> bool:
    """Return whether etcd is frozen during the fault, so that `doctor` may see nothing else until it is over."""
    freezes = (other for other in faults if (other.act, other.part) == (Act.FREEZE, Part.ETCD) and other != fault)
    return bool(fault.lasts) and any(
        freeze.after <= fault.after + fault.lasts and fault.after <= freeze.after + freeze.lasts for freeze in freezes
    )


def find_new(before: Sequence[str], after: Sequence[str], scope: Collection[str] | None) -> tuple[str, ...]:
    """Return the findings that the drill has left. With a `scope`, they must be about one of those addresses."""
    known = {_identify(finding) for finding in before}
    new = (finding for finding in after if _identify(finding) not in known and not _UNRELATED.match(finding))
    return tuple(finding for finding in new if scope is None or not set(_ADDRESS.findall(finding)).isdisjoint(scope))


def _identify(finding: str) -> str:
    """Leave out what changes while a problem stays: figures, and the names of replicas and streams."""
    return re.sub(r"(?<= )\d[\w.]*|(?:group|stream)/[\w.-]+", "", finding)
