"""Run nginx with its default proxy settings on loopback, from the cache that `make nginx` fills."""

import asyncio
import os
from contextlib import asynccontextmanager
from pathlib import Path

from tests.support.clients.stream_client import until
from tests.support.needs import need
from tests.support.network.net import free_ports

NGINX = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "infctl/nginx/usr/sbin/nginx"


@asynccontextmanager
async def nginx(folder, upstream, timeout=None):
    """Yield the URL of a proxy for `upstream`. `timeout` replaces the 60 s for which it waits for a byte.

    All other settings only keep its files in `folder`.
    """
    need("" if NGINX.exists() else "no nginx here: make nginx fetches it")
    (port,) = free_ports(1)
    paths = "".join(f"{name}_temp_path {folder}/tmp; " for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    read_timeout = f"proxy_read_timeout {timeout}s; " if timeout else ""
    server = f"server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass {upstream}; {read_timeout}}} }}"
    main = f"daemon off; master_process off; pid {folder}/pid; events {{}}"
    (config := folder / "nginx.conf").write_text(f"{main} http {{ access_log off; {paths}{server} }}")
    process = await asyncio.create_subprocess_exec(NGINX, "-e", "stderr", "-c", config)
    try:
        await until((folder / "pid").exists, 30, "nginx listens")
        yield f"http://127.0.0.1:{port}"
    finally:
        process.kill()
        await process.wait()
