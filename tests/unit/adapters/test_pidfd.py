"""Watching and signalling a process by pidfd, including on Python builds without pidfd support."""

import os
import select
import signal
import subprocess
import sys

import pytest

from infctl.adapters.pidfd import pidfd_open, pidfd_send_signal


@pytest.mark.parametrize("built_without", [False, True])
def test_a_process_is_ended_by_its_descriptor(monkeypatch, built_without):
    if built_without:
        monkeypatch.delattr(os, "pidfd_open", raising=False)
        monkeypatch.delattr(signal, "pidfd_send_signal", raising=False)
    process = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"])
    fd = pidfd_open(process.pid)
    try:
        pidfd_send_signal(fd, signal.SIGKILL)
        assert select.select([fd], [], [], 45)[0] == [fd]
        assert process.wait() == -signal.SIGKILL
        with pytest.raises(ProcessLookupError):
            pidfd_send_signal(fd, signal.SIGKILL)
    finally:
        os.close(fd)
    with pytest.raises(ProcessLookupError):
        pidfd_open(process.pid)
