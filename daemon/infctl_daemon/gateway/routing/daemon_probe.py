"""Asks a node daemon whether a launch serves, or why it ended, when etcd cannot tell. Fetches tokenizers and KV feeds.

Only a clear response from the right daemon about the right launch is evidence. An ended launch never serves again (R1).
"""

import contextlib
import ipaddress
import os
import ssl
from enum import Enum
from pathlib import Path
from urllib.parse import urlsplit

import aiohttp
import msgspec
import structlog

from infctl.domain.errors import ConfigError
from infctl.domain.tls_failure import explain
from infctl.ports.tls import TlsFiles
from infctl.store.records.cluster import EndpointRecord, FaultNotice

MAX_PROBE_BYTES = 16 * 1024
MAX_TOKENIZER_BYTES = 256 * 1024 * 1024
MAX_KV_BYTES = 64 * 1024 * 1024
TOKENIZER_SECONDS = 60.0
CONNECT_SECONDS = 5.0
log = structlog.get_logger()


class ProbeResult(Enum):
    """What a daemon reports about a launch."""

    SERVES = "serves"
    OVER = "over"
    NONE = "none"  # no evidence


class _Serving(msgspec.Struct):
    node: str
    launch: str
    over: bool
    fault: FaultNotice | None = None


_decoder = msgspec.json.Decoder(_Serving)


class DaemonProbe:
    """`tls` holds our client certificate. A daemon may present its engines' certificate, signed by `engine_ca`."""

    def __init__(self, http: aiohttp.ClientSession, tls: TlsFiles | None = None, engine_ca: Path | None = None) -> None:
        self._engine_ca = engine_ca
        self._http = http
        self._tls = tls or TlsFiles()
        self._mtimes: tuple[float, ...] = ()
        self._tls_context: ssl.SSLContext | None = None
        self._logged_reason = ""  # the last TLS failure that was logged

    async def probe(self, record: EndpointRecord, api_key: str, timeout: float) -> ProbeResult:
        """Probe the launch within `timeout` seconds. Never raises."""
        if (reply := await self._ask_serving(record, api_key, timeout)) is None:
            return ProbeResult.NONE
        return ProbeResult.OVER if reply.over else ProbeResult.SERVES

    async def fault(self, record: EndpointRecord, api_key: str, timeout: float) -> FaultNotice | None:
        """Return the launch's fault notice, which its daemon may have been unable to store. Never raises."""
        reply = await self._ask_serving(record, api_key, timeout)
        notice = reply.fault if reply else None
        return notice if notice and (notice.group, notice.launch) == (record.group, record.launch) else None

    async def _ask_serving(self, record: EndpointRecord, api_key: str, timeout: float) -> _Serving | None:
        if not api_key or not _is_reachable(record):
            return None
        url = f"{record.read_api}/v1/groups/{record.group}/launches/{record.launch}/serving"
        try:
            reply = _decoder.decode(await self._get(url, api_key, timeout, MAX_PROBE_BYTES))
        except (TimeoutError, aiohttp.ClientError, OSError, ValueError, msgspec.MsgspecError) as error:
            tls_failure = explain(str(error), f"the daemon of node/{record.node}")
            if tls_failure is not None and tls_failure.reason != self._logged_reason:
                self._logged_reason = tls_failure.reason
                log.warning(
                    "daemon.cannot_be_asked", why=tls_failure.message, reason=tls_failure.reason, hint=tls_failure.hint
                )
            return None
        return reply if (reply.node, reply.launch) == (record.node, record.launch) else None

    async def tokenizer(self, record: EndpointRecord, api_key: str) -> bytes:
        """Fetch an endpoint's `tokenizer.json` from its daemon. Raises ConfigError."""
        why = "its read API cannot be reached from other hosts" if api_key else "the launch's key is not known yet"
        if api_key and _is_reachable(record):
            url = f"{record.read_api}/v1/tokenizers/{record.tokenizer_digest}"
            try:
                return await self._get(url, api_key, TOKENIZER_SECONDS, MAX_TOKENIZER_BYTES)
            except (TimeoutError, aiohttp.ClientError, OSError, ValueError) as error:
                why = str(error) or type(error).__name__
        raise ConfigError(f"node/{record.node} did not provide its tokenizer: {why}", reason="TokenizerMissing")

    async def kv_feed(self, record: EndpointRecord, api_key: str, feed: str, sequence: int, timeout: float) -> bytes:
        """Return a launch's block hashes after `sequence`. Raises as `_get` does."""
        if not _is_reachable(record):
            raise ValueError("its read API cannot be reached from other hosts")
        url = f"{record.read_api}/v1/groups/{record.group}/launches/{record.launch}/kv?feed={feed}&after={sequence}"
        return await self._get(url, api_key, timeout, MAX_KV_BYTES)

    async def published(self, record: EndpointRecord, api_key: str, timeout: float) -> dict[str, float]:
        """Return the seconds that a launch took to publish its newest prompts, by request id. Never raises."""
        url = f"{record.read_api}/v1/groups/{record.group}/launches/{record.launch}/published"
        with contextlib.suppress(TimeoutError, aiohttp.ClientError, OSError, ValueError, msgspec.MsgspecError):
            if api_key and _is_reachable(record):
                return msgspec.json.decode(await self._get(url, api_key, timeout, MAX_KV_BYTES), type=dict[str, float])
        return {}

    async def _get(self, url: str, api_key: str, timeout: float, max_bytes: int) -> bytes:
        """Return the body of a 200. Raises ValueError for any other response, and what aiohttp raises."""
        async with self._http.get(
            url,
            headers={"authorization": f"Bearer {api_key}"},
            timeout=aiohttp.ClientTimeout(total=timeout, sock_connect=CONNECT_SECONDS),
            allow_redirects=False,
            ssl=self._load_tls_context() if url.startswith("https://") else True,
        ) as response:
            if response.status != 200:
                raise ValueError(f"status {response.status}")
            body = bytearray()
            async for chunk in response.content.iter_any():
                body += chunk
                if len(body) > max_bytes:
                    raise ValueError(f"more than {max_bytes} bytes")
            return bytes(body)

    def _load_tls_context(self) -> ssl.SSLContext:
        """Return the TLS context, rebuilt if its files have changed. Raises OSError."""
        mtimes = tuple(os.stat(path).st_mtime for path in (*self._tls.paths, self._engine_ca) if path)
        if self._tls_context is None or mtimes != self._mtimes:
            context = ssl.create_default_context(cafile=str(self._tls.ca) if self._tls.ca else None)
            if self._engine_ca:
                context.load_verify_locations(self._engine_ca)
            if self._tls.cert and self._tls.key:
                context.load_cert_chain(self._tls.cert, self._tls.key)
            self._tls_context = context
            self._mtimes = mtimes
        return self._tls_context


def _is_reachable(record: EndpointRecord) -> bool:
    """Return whether the daemon can be reached. Another host's loopback URL would send its key to this host."""
    if not record.read_api.startswith(("http://", "https://")):
        return False
    return not _is_loopback(record.read_api) or _is_loopback(record.url)


def _is_loopback(url: str) -> bool:
    host = urlsplit(url).hostname or ""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
