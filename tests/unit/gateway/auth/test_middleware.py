"""Rate limits count new requests, not resumes or cancels."""

import hashlib
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from infctl.config.security.access import Access
from infctl_daemon.gateway.auth.middleware import AuthMiddleware
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.runtime import log


@pytest.mark.filterwarnings("ignore::aiohttp.web.NotAppKeyWarning")
async def test_resuming_or_cancelling_uses_no_quota(tmp_path: Path) -> None:
    file = tmp_path / "keys.yaml"
    file.write_text(f"keys: [{{name: amy, sha256: {hashlib.sha256(b'k').hexdigest()}, requestsPerMinute: 2}}]\n")
    auth = AuthMiddleware(Access(keys_file=file), log.get("test"), {"refused_rate_limited": 0})

    async def handler(_: web.Request) -> web.Response:
        return web.Response()

    async def send(method: str, path: str) -> None:
        await auth.check(make_mocked_request(method, path, headers={"authorization": "Bearer k"}), handler)

    for _ in range(5):
        await send("GET", "/v1/streams/x")
        await send("DELETE", "/v1/streams/x")
    await send("POST", "/v1/completions")
    await send("POST", "/v1/completions")
    with pytest.raises(ClientError):
        await send("POST", "/v1/completions")
    await send("GET", "/v1/streams/x")
