"""SGLang itself reloads no certificate while it has several tokenizer workers."""

import asyncio
import json
import ssl
from urllib.parse import urlsplit

import pytest

from tests.faults.sglang.real_groups import START_S, spec_of
from tests.support.clients.stream_client import body, until, watch
from tests.support.clusters.cluster import running
from tests.support.clusters.lenient_timers import LIMITS, lenient_timers
from tests.support.engines.real_engine import need_sglang_1
from tests.support.network.certs import Authority, cert_and_key

pytestmark = [pytest.mark.faults, pytest.mark.sglang, pytest.mark.long, pytest.mark.timeout(1800)]


async def test_every_tokenizer_worker_serves_the_renewed_certificate(tmp_path):
    need_sglang_1()
    authority = Authority(tmp_path / "ca")
    authority.issue("engine")
    ca = str(authority.folder / "ca.pem")
    spec = spec_of(tmp_path, "--tokenizer-worker-num", "2")
    spec |= lenient_timers(tmp_path, engineTls={**cert_and_key(authority, "engine"), "ca": ca})
    (tmp_path / "gateway.yaml").write_text(json.dumps({"limits": LIMITS, "engineCa": ca}))
    async with running(tmp_path, ("a",), tp=1, patience=START_S, **spec) as cluster:
        url = urlsplit((await cluster.endpoint("a")).url)
        renewed = authority.issue("engine", cn="renewed").read_text()

        async def is_renewed():
            reads = (asyncio.to_thread(ssl.get_server_certificate, (url.hostname, url.port)) for _ in range(24))
            return set(await asyncio.gather(*reads)) == {renewed}

        await until(is_renewed, 60, "all connections get the new certificate", 1.0)
        assert (await watch(cluster.url, body(tokens=3))).done
