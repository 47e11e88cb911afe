"""The node daemon, killed just after a chosen write to etcd: `dying_noded FILE DAEMON_COMMAND...`.

While FILE exists, each write lowers the number in it. At zero, the daemon deletes the file and sends itself SIGKILL.
Events and the statuses of nodes and groups do not count, because no operation is resumed from them.
"""

import contextlib
import os
import re
import signal
import sys
from pathlib import Path

from infctl.adapters.etcd import EtcdStore
from infctl.ports.store import Get
from infctl_daemon.node.main import main

REPORTS = re.compile(r"/events/|/(nodes|groups)/[^/]+/(status|notification)$")


def die_after_writes(countdown: Path) -> None:
    txn = EtcdStore.txn

    async def counting_txn(store, compares, then, *arguments, **options):
        result = await txn(store, compares, then, *arguments, **options)
        if result.succeeded and any(not isinstance(op, Get) and not REPORTS.search(op.key) for op in then):
            count_write(countdown)
        return result

    EtcdStore.txn = counting_txn


def count_write(countdown: Path) -> None:
    with contextlib.suppress(FileNotFoundError, ValueError), countdown.open("r+") as file:
        left = int(file.read()) - 1
        if not left:
            countdown.unlink()
            os.kill(os.getpid(), signal.SIGKILL)
        file.seek(0)
        file.write(f"{left:<9}")


if __name__ == "__main__":
    die_after_writes(Path(sys.argv[1]))
    del sys.argv[1 : sys.argv.index("--config")]
    sys.exit(main())
