"""What SIGHUP changes in a running gateway."""

import asyncio
import os
import signal
from pathlib import Path

from infctl.adapters.sdnotify import Notifier
from infctl_daemon.gateway.cli import read_arguments
from infctl_daemon.gateway.main import _follow_sighup
from tests.support.clients.stream_client import until
from tests.support.clusters.in_process import in_process

SETTINGS = "apiVersion: infctl/v1\nkind: GatewayConfig\nendpoints: [http://127.0.0.1:2379]\n"


async def test_a_cap_on_requests_can_be_set_while_running(tmp_path: Path) -> None:
    file = tmp_path / "gateway.yaml"
    file.write_text(SETTINGS)

    async with in_process() as gateway:
        task = _follow_sighup(read_arguments(["--config", str(file)]), gateway, Notifier())
        try:
            await asyncio.sleep(0)
            file.write_text(SETTINGS + "limits:\n  requestDeadlineSeconds: 3000\n")
            os.kill(os.getpid(), signal.SIGHUP)
            await until(lambda: gateway.context.timeout(0)[0] == 3000, 15, "new requests have the cap")
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
