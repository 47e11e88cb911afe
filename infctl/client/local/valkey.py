"""Runs Valkey or Redis as the request store of a drill's own cluster."""

import shutil
from pathlib import Path

from infctl.adapters.free_port import free_port
from infctl.client.local.plan import write_json
from infctl.config.context import cache_home
from infctl.domain.errors import NotFound

VALKEY = "valkey"  # the name of its process


def find_server() -> str | None:
    """Look on PATH, and where `make valkey` installs it."""
    candidates = ("valkey-server", "redis-server", str(cache_home() / "valkey" / "bin" / "valkey-server"))
    return next(filter(None, map(shutil.which, candidates)), None)


def configure(folder: Path) -> tuple[list[str], Path]:
    """Return the server's command and the gateways' configuration file, the same each time. Raises NotFound."""
    if (server := find_server()) is None:
        raise NotFound("this drill needs valkey-server or redis-server", hint="install one of them, and put it on PATH")
    server_file = folder / "valkey.conf"
    gateway_file = folder / "gateway.yaml"
    if not gateway_file.exists():
        port = free_port()
        server_file.write_text(f'bind 127.0.0.1\nport {port}\nsave ""\nmaxmemory 256mb\n')
        write_json(gateway_file, {"requestStore": {"url": f"valkey://127.0.0.1:{port}"}})
    return [server, str(server_file)], gateway_file
