"""On a full disk, log lines are dropped and the caller continues."""

import subprocess
import sys

WRITES = """
from infctl_daemon.runtime import log
log.configure()
for n in range(5):
    log.get("x").info("no room for this", text="a" * 10_000)
print("goes on", flush=True)
"""


def test_logging_survives_full_disk() -> None:
    with open("/dev/full", "w") as full:
        process = subprocess.run([sys.executable, "-c", WRITES], stdout=subprocess.PIPE, stderr=full, timeout=60)
    assert process.stdout == b"goes on\n"
