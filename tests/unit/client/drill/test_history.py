"""Pruning of stored drill reports."""

import os
import time

import msgspec

from infctl.client.drill import history
from infctl.view.drill.report import DrillReportView
from tests.compat.release import RELEASES


def test_new_report_stays_among_files_dated_ahead(tmp_path, monkeypatch):
    monkeypatch.setattr(history, "folder", lambda: tmp_path)
    for number in range(history.MAX_REPORTS):
        (tmp_path / f"old-{number}.json").touch()
        os.utime(tmp_path / f"old-{number}.json", (0, time.time() + 3600))
    (recorded,) = (RELEASES[-1].fixtures / "drills").iterdir()
    assert history.save(msgspec.json.decode(recorded.read_bytes(), type=DrillReportView)).exists()
    assert len(os.listdir(tmp_path)) == history.MAX_REPORTS
