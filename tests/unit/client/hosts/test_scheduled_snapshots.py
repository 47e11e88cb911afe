"""The agent keeps the last five snapshots, twelve hours apart, whatever the clock and the files' dates say."""

import hashlib
import os
import time
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from infctl.client.hosts import agent, snapshots
from infctl.domain.errors import StoreUnavailable

HOUR = 3600
STATE = SimpleNamespace(address="127.0.0.1", cluster=SimpleNamespace(name="default", snapshot_seconds=12 * HOUR))


class Host:
    """Stands in for the `time` module and for etcd. Each snapshot holds the hour in which it was really taken."""

    strftime = staticmethod(time.strftime)

    def __init__(self):
        self.hour = 0
        self.clock_error = 0  # in hours
        self.disk_clock_error = 0
        self.registry = AsyncMock()
        self.registry.store.download = self.download
        self.restart_agent()

    def restart_agent(self):
        self.agent = agent.Agent(lambda _: None)

    def monotonic(self):
        return self.hour * HOUR

    def time(self):
        return 1_800_000_000 + (self.hour + self.clock_error) * HOUR

    def gmtime(self):
        return time.gmtime(self.time())

    async def download(self, file, timeout):
        file.write(hashlib.sha256().digest())

    async def save(self, source, path, *_):
        path.write_text(str(self.hour))
        os.utime(path, (0, self.time() + self.disk_clock_error * HOUR))

    async def run_until(self, hour):
        while self.hour <= hour:
            await self.agent._take_snapshot(STATE)
            self.hour += 1

    def kept_hours(self):
        return sorted(int(path.read_text()) for path in snapshots.SNAPSHOTS.glob("*.db"))


@pytest.fixture
def host(tmp_path, monkeypatch):
    host = Host()
    (tmp_path / "member/snap").mkdir(parents=True)
    (tmp_path / "member/snap/db").touch()
    monkeypatch.setattr(snapshots, "DATA", tmp_path)
    monkeypatch.setattr(snapshots, "SNAPSHOTS", tmp_path)
    monkeypatch.setattr(snapshots, "FOLDER", tmp_path / "etc")
    monkeypatch.setattr(snapshots, "SECRETS", tmp_path / "infctl")
    monkeypatch.setattr(snapshots, "Registry", lambda *_: host.registry)
    monkeypatch.setattr(snapshots, "_write_copy", host.save)
    monkeypatch.setattr(snapshots, "time", host)
    monkeypatch.setattr(agent, "time", host)
    return host


async def test_file_dated_ahead_is_ignored(host, tmp_path):
    await host.run_until(48)
    os.utime(min(tmp_path.glob("*.db")), (0, host.time() + 24 * HOUR))
    host.restart_agent()
    await host.run_until(60)
    assert host.kept_hours() == [12, 24, 36, 48, 60]
    assert snapshots.last_taken_at() == host.time() - HOUR


@pytest.mark.parametrize("hours", [-9000, -24, -5, 24, 9000])
async def test_clock_jumps_and_is_corrected(host, hours):
    await host.run_until(48)
    host.clock_error = hours
    await host.run_until(72)
    assert host.kept_hours() == [24, 36, 48, 60, 72]
    host.clock_error = 0
    await host.run_until(120)
    assert host.kept_hours() == [72, 84, 96, 108, 120]


async def test_file_server_dates_every_file_ahead(host):
    host.disk_clock_error = 24
    await host.run_until(48)
    assert host.kept_hours() == [0, 12, 24, 36, 48]


async def test_unnumbered_snapshots_go_first_and_other_files_stay(host, tmp_path):
    unnumbered = [tmp_path / f"scheduled-2099010{day}T000000Z.db" for day in range(1, 6)]
    others = [tmp_path / "manual-20200101T000000Z.db", tmp_path / "scheduled-20200101T000000Z-keep.db"]
    for path in unnumbered + others:
        await host.save(None, path)
    await host.run_until(24)
    assert [path for path in unnumbered + others if not path.exists()] == unnumbered[:2]
    assert host.kept_hours()[-2:] == [12, 24]


async def test_emptied_etcd_replaces_no_snapshot(host):
    await host.run_until(48)
    host.registry.store.get.return_value = None
    with pytest.raises(StoreUnavailable):
        await host.run_until(60)
    assert host.kept_hours() == [0, 12, 24, 36, 48]
