"""Asks the daemon of a launch whether it still serves: the second opinion on a worker that the store is silent about.
Also fetches its tokenizer.

Only a clear answer of the right daemon about the right launch is evidence; whatever else comes, or nothing,
says nothing at all. Over is for good: a launch that was ended is never the one that serves again (R1).
"""

from __future__ import annotations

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
from infctl.store.records import EndpointRecord

MOST_BYTES = 16 * 1024
TOKENIZER_BYTES = 256 * 1024 * 1024
TOKENIZER_SECONDS = 60.0
CONNECT_SECONDS = 5.0
log = structlog.get_logger()


class Word(Enum):
    """What a daemon says of a launch."""

    SERVES = "serves"
    CUT_OFF = "cut-off"  # it serves, but its daemon does not hear the store: another owner may be there by now
    OVER = "over"
    NONE = "none"  # no evidence


class _Serving(msgspec.Struct):
    node: str
    launch: str
    over: bool
    lease: str = ""


_decoder = msgspec.json.Decoder(_Serving)


class Daemons:
    """`tls` are our certificates, shown to daemons that ask for them. A daemon may use its engines' certificate, which
    `engine_ca` has signed.
    """

    def __init__(self, http: aiohttp.ClientSession, tls: TlsFiles | None = None, engine_ca: Path | None = None) -> None:
        self._engine_ca = engine_ca
        self._http = http
        self._tls = tls or TlsFiles()
        self._mark: tuple[float, ...] = ()
        self._context: ssl.SSLContext | None = None
        self._said = ""  # the last reason why certificates kept us from asking

    async def ask(self, record: EndpointRecord, api_key: str, timeout: float) -> Word:
        """`timeout` (seconds) is for the whole answer. Never raises."""
        if not api_key or not _reachable(record):
            return Word.NONE
        url = f"{record.read_api}/v1/groups/{record.group}/launches/{record.launch}/serving"
        try:
            said = _decoder.decode(await self._get(url, api_key, timeout, MOST_BYTES))
        except (TimeoutError, aiohttp.ClientError, OSError, ValueError, msgspec.MsgspecError) as error:
            known = explain(str(error), f"the daemon of node/{record.node}")
            if known is not None and known.reason != self._said:
                self._said = known.reason
                log.warning("daemon.cannot_be_asked", why=known.message, reason=known.reason, hint=known.hint)
            return Word.NONE
        return _word(said, record)

    async def tokenizer(self, record: EndpointRecord, api_key: str) -> bytes:
        """Fetch an endpoint's `tokenizer.json` from its daemon. Raises ConfigError."""
        why = "its read API cannot be reached from other hosts" if api_key else "the launch's key is not known yet"
        if api_key and _reachable(record):
            url = f"{record.read_api}/v1/tokenizers/{record.tokenizer_digest}"
            try:
                return await self._get(url, api_key, TOKENIZER_SECONDS, TOKENIZER_BYTES)
            except (TimeoutError, aiohttp.ClientError, OSError, ValueError) as error:
                why = str(error) or type(error).__name__
        raise ConfigError(f"node/{record.node} gave no tokenizer: {why}", reason="TokenizerMissing")

    async def _get(self, url: str, api_key: str, timeout: float, most_bytes: int) -> bytes:
        """Return the body of a 200. Raises ValueError for any other response, and what aiohttp raises."""
        async with self._http.get(
            url,
            headers={"authorization": f"Bearer {api_key}"},
            timeout=aiohttp.ClientTimeout(total=timeout, sock_connect=CONNECT_SECONDS),
            allow_redirects=False,
            ssl=self._certificates() if url.startswith("https://") else True,
        ) as answer:
            if answer.status != 200:
                raise ValueError(f"status {answer.status}")
            body = bytearray()
            async for chunk in answer.content.iter_any():
                body += chunk
                if len(body) > most_bytes:
                    raise ValueError(f"more than {most_bytes} bytes")
            return bytes(body)

    def _certificates(self) -> ssl.SSLContext:
        """Made anew when the files have changed. Raises OSError."""
        mark = tuple(os.stat(path).st_mtime for path in (*self._tls.paths, self._engine_ca) if path)
        if self._context is None or mark != self._mark:
            context = ssl.create_default_context(cafile=str(self._tls.ca) if self._tls.ca else None)
            if self._engine_ca:
                context.load_verify_locations(self._engine_ca)
            if self._tls.cert and self._tls.key:
                context.load_cert_chain(self._tls.cert, self._tls.key)
            self._context, self._mark = context, mark
        return self._context


def _word(said: _Serving, record: EndpointRecord) -> Word:
    if (said.node, said.launch) != (record.node, record.launch):
        return Word.NONE
    if said.over:
        return Word.OVER
    return Word.CUT_OFF if said.lease in ("uncertain", "none") else Word.SERVES


def _reachable(record: EndpointRecord) -> bool:
    """A loopback address is another host's, unless the engine is at one, too: our own must not get its key."""
    if not record.read_api.startswith(("http://", "https://")):
        return False
    return not _is_loopback(record.read_api) or _is_loopback(record.url)


def _is_loopback(url: str) -> bool:
    host = urlsplit(url).hostname or ""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
