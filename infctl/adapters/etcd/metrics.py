"""Reads a member's version and size from its metrics page, for servers that reserve the `Status` call for root."""

import re
import ssl

import httpx

from infctl.adapters.etcd.channel import Member

_SIZE_METRICS = (
    "etcd_mvcc_db_total_size_in_bytes",
    "etcd_mvcc_db_total_size_in_use_in_bytes",
    "etcd_server_quota_backend_bytes",
)


async def version_and_sizes(member: Member, timeout: float) -> tuple[str, list[int]]:
    """Return the version, and the bytes of the file, in use and of the quota. What is not served is "" or 0."""
    try:
        page = await _fetch_page(member, timeout)
    except httpx.HTTPError, httpx.InvalidURL, OSError:
        page = ""
    version = re.search(r'^etcd_server_version\{server_version="([^"]+)"', page, re.MULTILINE)
    sizes = [re.search(rf"^{name} (\d[\d.]*(?:e\+\d+)?)$", page, re.MULTILINE) for name in _SIZE_METRICS]
    return version[1] if version else "", [int(float(size[1])) if size else 0 for size in sizes]


async def _fetch_page(member: Member, timeout: float) -> str:
    tls = member.tls
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if tls is not None:
        context = ssl.create_default_context(cafile=tls.ca)
        if tls.cert and tls.key:
            context.load_cert_chain(tls.cert, tls.key)
    async with httpx.AsyncClient(verify=context, trust_env=False, timeout=timeout) as http:
        extensions = {"sni_hostname": tls.server_name} if tls and tls.server_name else {}
        return (await http.get(f"{'https' if tls else 'http'}://{member.target}/metrics", extensions=extensions)).text
