"""The node daemon with a test hook: SIGUSR2 blocks its event loop forever, which only the watchdog can detect."""

import signal
import sys
import time

from infctl_daemon.node.main import main


def block_the_loop(number: int, frame: object) -> None:
    while True:  # handlers run in the main thread, between two steps of the loop
        time.sleep(60.0)


if __name__ == "__main__":
    signal.signal(signal.SIGUSR2, block_the_loop)
    sys.exit(main())
