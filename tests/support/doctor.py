"""Asserts what `infctl doctor` says about a test cluster. It runs in the test's process, which saves starting the CLI.

`cluster` is anything with `endpoints` or `etcd.endpoints`, a list of etcd endpoints, or for TLS a `ClusterTarget`.
Valkey's credentials come from its `env`.
Patterns are regular expressions, searched in a finding's line: `BAD pools: pool/tiny does not serve: ... (the hint)`.
"""

import asyncio
import os
import re
import time
from collections.abc import Sequence
from contextlib import nullcontext
from typing import Any
from unittest.mock import patch

from infctl.client.connect import ClusterTarget
from infctl.client.diagnose.cluster_doctor import examine_cluster
from infctl.store.keys import Keys
from infctl.view.doctor.cluster_report import Check

POLL_SECONDS = 0.5
# true of any small cluster on a busy machine
_TEST_SETUP = (
    "leader: etcd has a single member",
    r"etcd: \d+ of \d+ endpoints respond",
    "etcd version: ",
    "compaction: nothing compacts etcd",
    "request-store: .* has no memory limit",
)


def format_check(check: Check) -> str:
    return f"{check.answer.upper()} {check.check}: {check.message} ({check.hint})"


async def run_doctor(cluster: Any) -> list[Check]:
    """Return every check, also those that passed."""
    credentials = {name: value for name, value in getattr(cluster, "env", {}).items() if "_REQUEST_STORE_" in name}
    if not isinstance(cluster, ClusterTarget):
        etcd = getattr(cluster, "etcd", cluster)
        endpoints = getattr(etcd, "endpoints", etcd)
        cluster = ClusterTarget(tuple(endpoints), getattr(cluster, "keys", Keys()).cluster, "a test")
    with patch.dict(os.environ, credentials) if credentials else nullcontext():
        return (await examine_cluster(cluster)).checks


async def wait_for_finding(cluster: Any, *patterns: str, may_be_over: bool = False, timeout: float = 60.0) -> Check:
    """Wait for a warning or failure that matches all patterns.

    With `may_be_over`, a passed check counts too: `faults` lists the crashes from which groups have recovered.
    """
    deadline = time.monotonic() + timeout
    while True:
        checks = [check for check in await run_doctor(cluster) if may_be_over or check.answer != "ok"]
        for check in checks:
            if all(re.search(pattern, format_check(check)) for pattern in patterns):
                return check
        assert time.monotonic() < deadline, "\n".join([f"doctor does not name {patterns}:", *map(format_check, checks)])
        await asyncio.sleep(POLL_SECONDS)


async def wait_until_clean(cluster: Any, *, allow: Sequence[str] = (), timeout: float = 90.0) -> None:
    """Wait until there is no warning or failure, except those that match a pattern in `allow`."""
    allowed = re.compile("|".join((*_TEST_SETUP, *allow)))
    deadline = time.monotonic() + timeout
    while True:
        lines = [format_check(check) for check in await run_doctor(cluster) if check.answer != "ok"]
        findings = [line for line in lines if not allowed.search(line)]
        if not findings:
            return
        assert time.monotonic() < deadline, "\n".join(["doctor is not clean:", *findings])
        await asyncio.sleep(POLL_SECONDS)
