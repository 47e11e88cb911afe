"""Hooks for all tests: start processes from the fork server, and attach their last log lines to a failure."""

from __future__ import annotations

import os
import time

import pytest

os.environ.pop("PYTHONUNBUFFERED", None)  # few users set it, and it hides partial writes

from tests.support import log_tail, preload

STARTED = pytest.StashKey[float]()
preload.install()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    item.stash[STARTED] = time.time()
    preload.enabled = not any(map(item.get_closest_marker, ("cold_start", "root")))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.failed:
        folder = item.config._tmp_path_factory.getbasetemp()  # fixtures are not available here
        if lines := log_tail.since(folder, item.stash.get(STARTED, 0.0)):
            report.sections.append(("process logs", "\n".join(lines)))
    return report
