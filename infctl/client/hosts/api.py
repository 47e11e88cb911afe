"""Calls the control hosts. No secret is sent before the server has shown a control certificate of the pinned CA."""

import random
import ssl
import time
from collections.abc import Sequence
from email.utils import parsedate_to_datetime
from typing import Any

import httpx
import msgspec

from infctl.client.hosts.certificates import CONTROL_NAME
from infctl.client.hosts.state import JOIN_PORT, ClusterInfo, HostState, Reply, Request
from infctl.client.hosts.tokens import Token, digest_ca
from infctl.config.host_address import in_url
from infctl.domain.errors import ConfigError, Conflict, InfctlError, NodeUnreachable, PermissionDenied, UsageError

REFUSALS: dict[int, type[InfctlError]] = {400: UsageError, 403: PermissionDenied, 409: Conflict}
MAX_CLOCK_SKEW = 60.0  # far more than NTP leaves, and far less than certificates are backdated
_TIMEOUT = httpx.Timeout(20.0, connect=3.0)  # a join takes several writes, and a dead host must not hold up the others


def _url(address: str, path: str) -> str:
    return f"https://{in_url(address)}:{JOIN_PORT}/v1/{path}"


def list_servers(cluster: ClusterInfo) -> list[str]:
    """Return the control hosts in random order, and then the cluster's names, in case all have been replaced."""
    return [*random.sample(cluster.controls, len(cluster.controls)), *cluster.gateway_names]


def _unreachable(problems: Sequence[str]) -> NodeUnreachable:
    hint = (
        f"check port {JOIN_PORT} of the control hosts, and systemctl status infctl-cluster there; "
        "if they have been replaced, pass --control HOST to infctl cluster join or infctl login"
    )
    return NodeUnreachable("; ".join(["no control host answers", *problems]), hint=hint)


async def fetch_ca(token: Token) -> tuple[str, str]:
    """Return the CA that the token pins, and the control host that has sent it. Raises InfctlError."""
    problems = []
    failure = None
    async with httpx.AsyncClient(verify=False, trust_env=False, timeout=_TIMEOUT) as http:
        for address in (*token.controls, *token.gateway_names):
            try:
                response = await http.get(_url(address, "ca"))
                ca = ssl.DER_cert_to_PEM_cert(ssl.PEM_cert_to_DER_cert(response.text))  # only what the digest covers
                skew = time.time() - parsedate_to_datetime(response.headers["date"]).timestamp()
            except (httpx.HTTPError, ValueError, KeyError) as error:
                problems.append(f"{address}: {str(error) or 'timeout'}")
                continue
            if digest_ca(ca) != token.ca_digest:
                failure = PermissionDenied(
                    f"{address} has another CA than the token", hint="use a token of that cluster"
                )
            elif abs(skew) > MAX_CLOCK_SKEW:
                raise ConfigError(f"this clock differs from that of {address} by {skew:+.0f} s", hint="set up NTP")
            else:
                return ca, address
    raise failure or _unreachable(problems)


def build_request(state: HostState, **fields: Any) -> Request:
    return Request(name=state.name, kind=state.kind, secret=state.secret, address=state.address, **fields)


async def call(controls: Sequence[str], ca: str, path: str, request: Request | None = None) -> Reply:
    """Try each control host in turn. Raises one of `REFUSALS`, or NodeUnreachable."""
    problems = []
    source = request.address if request and request.token else ""  # a newcomer shows that the address is its own
    transport = httpx.AsyncHTTPTransport(verify=ssl.create_default_context(cadata=ca), local_address=source or None)
    async with httpx.AsyncClient(transport=transport, trust_env=False, timeout=_TIMEOUT) as http:
        for address in controls:
            try:
                body = msgspec.json.encode(request)
                response = await http.post(_url(address, path), content=body, extensions={"sni_hostname": CONTROL_NAME})
                if response.is_success:
                    return msgspec.json.decode(response.content, type=Reply)
                error = response.json()
                if refusal := REFUSALS.get(response.status_code):
                    raise refusal(error["message"], hint=error["hint"])
                problems.append(f"{address}: {error['message']}")
            except (httpx.HTTPError, ValueError, KeyError) as failure:
                problems.append(f"{address}: {str(failure) or 'timeout'}")
    raise _unreachable(problems)
