"""SGLang's launch gate: rank 0 waits before it loads the weights, until a post to `/gate/activate`.

Only with the engine plugin is it on loopback, and asks for the launch's key.
"""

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
    has_plugin = options.plugin != "missing"

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self._respond("/health")

        def do_POST(self) -> None:
            if self._respond("/gate/activate") == 200:
                activated.set()

        def _respond(self, known_path: str) -> int:
            status = 200 if self.path == known_path else 404
            if has_plugin and self.headers["authorization"] != f"Bearer {options.api_key}":
                status = 401
            self.send_response(status)
            self.end_headers()
            return status

        def log_message(self, format: str, *args: Any) -> None:
            """SGLang's gate has no access log."""

    host = LOOPBACK if has_plugin else options.host
    threading.Thread(target=_Server((host, options.gate_port), Handler).serve_forever, daemon=True).start()
    log.info("Gated launch waiting for activation. rank=0")
    activated.wait()
    log.info("Gated launch activated.")
