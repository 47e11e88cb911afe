"""Fail if an etcd version named in INFCTL_REQUIRE_ETCD is missing, so that CI cannot silently skip it."""

import os

from tests.support.store.etcd import BINARIES


def test_required_etcd_versions_are_installed():
    versions = {f"{b.version[0]}.{b.version[1]}" for b in BINARIES}
    assert versions, "no etcd found: run make venv, or apt-get install etcd-server"
    missing = set(os.environ.get("INFCTL_REQUIRE_ETCD", "").split()) - versions
    assert not missing, f"etcd {', '.join(sorted(missing))} is required: run make etcd-debian"
