"""A process whose main thread is a zombie, while another thread keeps its files open.

Every killed process with threads is briefly like this. A rank stays so while a thread hangs in the GPU driver.
"""

import contextlib
import subprocess
import sys
import time

from tests.support.clients.stream_client import PATIENCE
from tests.support.processes.freezer import state

_PROGRAM = """
import ctypes, socket, sys, threading
listeners = [socket.create_server(("127.0.0.1", int(port))) for port in sys.argv[1:]]
threading.Thread(target=sys.stdin.read).start()
ctypes.CDLL(None).pthread_exit(None)
"""


@contextlib.contextmanager
def zombie_with_a_thread(*ports):
    """Yield such a process, listening on `ports`. It has its own session."""
    argv = [sys.executable, "-c", _PROGRAM, *map(str, ports)]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, start_new_session=True) as process:
        try:
            deadline = time.monotonic() + PATIENCE
            while state(process.pid) != "Z":
                assert time.monotonic() < deadline
                time.sleep(0.01)
            assert process.poll() is None
            yield process
        finally:
            process.kill()
