"""What a new host accepts as a backup."""

import hashlib
from datetime import UTC, datetime

import pytest

from infctl.client.hosts import new_host, snapshots
from infctl.client.hosts.state import ClusterInfo, HostState
from infctl.client.ops.auth_certs import create_ca
from infctl.domain.errors import ConfigError

CLUSTER = ClusterInfo(name="prod", controls=["127.0.0.1"], certificate_seconds=60, snapshot_seconds=60)


def write_snapshot(path, content):
    path.write_bytes(content + hashlib.sha256(content).digest())


@pytest.fixture
def snapshot(tmp_path):
    folder = tmp_path / "infctl"
    create_ca(folder, datetime.now(UTC))
    for name in ("tokens", "operator.token", "viewer.token"):
        (folder / name).write_text("top secret")
    HostState(name="gpu-1", kind="control", secret="", cluster=CLUSTER).save(folder)
    write_snapshot(tmp_path / "a.db", snapshots.read_ca_digest(folder))
    return tmp_path / "a.db"


def test_a_backup_needs_no_first_api_key(snapshot):
    backup = new_host.read_backup(snapshot)
    assert backup.cluster == CLUSTER
    assert backup.files.keys() == {"ca.pem", "ca.key", "tokens", "operator.token", "viewer.token"}
    assert "top secret" not in repr(backup)


@pytest.mark.parametrize(
    ("name", "message"), [("cluster.json", "CA and tokens"), ("ca.key", "ca.key"), ("viewer.token", "viewer.token")]
)
def test_a_backup_that_lacks_a_file_is_refused(snapshot, name, message):
    (snapshot.parent / "infctl" / name).unlink()
    with pytest.raises(ConfigError, match=message):
        new_host.read_backup(snapshot)


def test_a_snapshot_of_another_cluster_is_refused(snapshot):
    write_snapshot(snapshot, b"0" * 64)
    with pytest.raises(ConfigError, match="another cluster"):
        new_host.read_backup(snapshot)


def test_the_newest_snapshot_is_found_by_its_name(tmp_path):
    with pytest.raises(ConfigError, match="no snapshot"):
        snapshots.find_newest(tmp_path)
    newest = "manual-20200102T000000Z.db"
    for name in (newest, "scheduled-20200101T000000Z-7.db", "scheduled-29990101T000000Z-6.db", "other.db"):
        (tmp_path / name).touch()
    assert snapshots.find_newest(tmp_path).name == newest
