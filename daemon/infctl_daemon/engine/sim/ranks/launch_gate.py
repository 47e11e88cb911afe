"""SGLang's launch gate: rank 0 waits before it loads the weights, until anyone posts to `/gate/activate`."""

import logging
import threading
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from typing import Any

from infctl.config.host_address import LOOPBACK
from infctl_daemon.engine.sim.argv import Options

log = logging.getLogger("sim")


class _Server(ThreadingTCPServer):
    allow_reuse_address = True
    daemon_threads = True


def wait_at_gate(options: Options) -> None:
    """Return once the gate is activated. As in SGLang, it keeps listening afterwards."""
    activated = threading.Event()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200 if self.path == "/health" else 404)
            self.end_headers()

        def do_POST(self) -> None:
            is_activation = self.path == "/gate/activate"
            if is_activation:
                activated.set()
            self.send_response(200 if is_activation else 404)
            self.end_headers()

        def log_message(self, format: str, *args: Any) -> None:
            """SGLang's gate has no access log."""

    host = options.host if options.plugin == "missing" else LOOPBACK
    threading.Thread(target=_Server((host, options.gate_port), Handler).serve_forever, daemon=True).start()
    log.info("Gated launch waiting for activation. rank=0")
    activated.wait()
    log.info("Gated launch activated.")
