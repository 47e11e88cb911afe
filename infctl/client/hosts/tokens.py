"""Tokens for `join` and `login`. Each says where the control hosts are, and has the CA's digest and a secret."""

import base64
import json
import secrets
import ssl
import time
from collections.abc import Sequence
from hashlib import sha256
from typing import Any

import msgspec
from msgspec.structs import replace

from infctl.client.hosts.state import digest_of
from infctl.client.ops.audited_write import audited_write, operator_event
from infctl.client.ops.auth_certs import parse_address
from infctl.client.ops.revocation import put_revocation
from infctl.config.host_address import host_address
from infctl.domain.api_key import ID_LENGTH
from infctl.domain.errors import NotFound, UsageError
from infctl.ports.store import Delete, Store
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.access import TokenRecord

DEFAULT_TTL = 24 * 3600.0  # as kubeadm's


class Token(msgspec.Struct, frozen=True, array_like=True):
    kind: str
    name: str
    controls: list[str]
    ca_digest: bytes
    secret: str
    gateway_names: list[str] = []  # they outlast the addresses

    @property
    def text(self) -> str:
        return f"infctl-{self.kind}-{base64.urlsafe_b64encode(msgspec.msgpack.encode(self)).decode().rstrip('=')}"


def parse_token(text: str, control: str = "") -> Token:
    """`control` takes the place of the token's addresses. Raises UsageError, which never repeats the text."""
    try:
        _, _, body = "".join(text.split()).split("-", 2)
        token = msgspec.msgpack.decode(base64.urlsafe_b64decode(body + "=="), type=Token)
        controls = list(map(host_address, token.controls))
        names = list(map(parse_control, token.gateway_names))
    except ValueError, UsageError:
        raise UsageError("this is not a whole token", hint="make one with infctl cluster token new") from None
    return replace(token, controls=[parse_control(control)] if control else controls, gateway_names=names)


def parse_control(host: str) -> str:
    """Return the name or address in its usual form. Raises UsageError."""
    return str(parse_address("control", host.lower()).value)


def digest_ca(pem: str) -> bytes:
    """Raises ValueError."""
    return sha256(ssl.PEM_cert_to_DER_cert(pem)).digest()


def token_key(keys: Keys, secret: str) -> str:
    return keys.join_tokens + digest_of(secret)[:ID_LENGTH]


async def create_token(
    store: Store,
    keys: Keys,
    kind: str,
    controls: list[str],
    ca: str,
    *,
    gateway_names: Sequence[str],
    name: str = "",
    ttl: float = DEFAULT_TTL,
) -> Token:
    token = Token(kind, name, controls, digest_ca(ca), secrets.token_urlsafe(18), list(gateway_names))
    record = TokenRecord(digest=digest_of(token.secret), kind=kind, expires=time.time() + ttl, name=name)
    await store.put(token_key(keys, token.secret), encode(record))
    return token


async def list_tokens(store: Store, keys: Keys) -> list[dict[str, Any]]:
    """Return the tokens' records, each with its `id`."""
    prefix = keys.join_tokens
    return [{"id": kv.key.removeprefix(prefix), **json.loads(kv.value)} for kv in (await store.range(prefix)).kvs]


async def revoke_token(store: Store, keys: Keys, token_id: str) -> None:
    """Raises NotFound."""
    key = keys.join_tokens + token_id
    if (kv := await store.get(key)) is None:
        raise NotFound("no token has this id", hint="ls shows the ids")  # it may be the secret itself
    event = operator_event("token.revoked", f"token/{token_id}", "")
    await audited_write(store, keys, [], [Delete(key), put_revocation(keys, key, kv.value)], event)
