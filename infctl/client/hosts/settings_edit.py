"""Turns `KEY=VALUE` into the cluster's next settings, and lists them. Nothing here shows the content of a file."""

import json
import secrets
from collections.abc import Mapping
from dataclasses import dataclass
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin

from msgspec.structs import replace

from infctl.client.api.gateway_tls import list_names
from infctl.config.daemons.gateway import GatewayConfig
from infctl.config.daemons.node import NodeConfig
from infctl.config.validation.check import Part, nearest
from infctl.config.validation.yaml_source import parse
from infctl.domain.errors import UsageError
from infctl.store.records.settings import GATEWAY, NODE, Settings

SCHEMAS: dict[str, type[Part]] = {GATEWAY: GatewayConfig, NODE: NodeConfig}
CLUSTER_KEYS = {
    "gatewayNames": "gateway_names",
    "certificateLifetime": "certificate_seconds",
    "snapshotInterval": "snapshot_seconds",
}
# These name the host or its own certificates, or a change would stop its engines or lose track of them.
_COMMON_HOST_KEYS = ("apiVersion", "kind", "cluster", "endpoints", "etcdTls", "stateDir")
HOST_KEYS = {
    GATEWAY: (*_COMMON_HOST_KEYS, "name", "listen", "keysFile", "engineCa", "peer", "peerTls", "admin", "adminTls"),
    NODE: (
        *_COMMON_HOST_KEYS,
        *("node", "address", "labels", "engineTls", "readApi", "watchCertificates"),
        *("runDir", "container", "engineUser", "stopGroupsOnExit"),
    ),
}
MAX_FILES_BYTES = 512 << 10  # etcd takes 1.5 MiB in one request, and the system's whole CA bundle has 230 kB


@dataclass(frozen=True, slots=True)
class SharedFile:
    """A value that the hosts get as a file."""

    text: str

    def __repr__(self) -> str:
        return "(file)"


def find_type(key: str) -> Any:
    """Return the type of a daemon's key, such as `gateway.tls.cert`. Raises UsageError."""
    daemon, *path = key.split(".")
    if daemon not in SCHEMAS or not path:
        hint = f"use gateway.KEY, node.KEY or one of {', '.join(CLUSTER_KEYS)}"
        raise UsageError(f"unknown key {key!r}", hint=hint)
    if path[0] in HOST_KEYS[daemon]:
        raise UsageError(f"{key} belongs to each host", hint=f"set it in /etc/infctl/{daemon}.yaml there")
    kind: Any = SCHEMAS[daemon]
    for name in path:
        types = _list_types(kind)
        if name not in types:
            match = nearest(name, list(types))
            hint = f"did you mean {match}?" if match else "see docs/reference/configuration.md"
            raise UsageError(f"unknown key {key!r}", hint=hint)
        kind = types[name]
    if types := _list_types(kind):
        raise UsageError(f"{key} is a section", hint=f"name one of its keys, such as {key}.{next(iter(types))}")
    if get_origin(kind) in (Union, UnionType):
        return next(choice for choice in get_args(kind) if choice is not NoneType)
    return kind


def _list_types(kind: Any) -> dict[str, Any]:
    is_section = isinstance(kind, type) and issubclass(kind, Part)
    return {field.alias: field.annotation for field in kind.model_fields.values()} if is_section else {}


def parse_value(key: str, text: str) -> Any:
    """Read a daemon's value as its key needs it. The hosts validate it. Raises UsageError or ConfigError."""
    kind = find_type(key)
    if "@" in text.partition("://")[2]:  # now, because a password must not be stored as a value
        raise UsageError(f"{key}: viewers can read this URL, so it takes no credentials", hint="use a key for a file")
    if kind is str or get_origin(kind) is Literal:
        return text
    if get_origin(kind) is list and not text.startswith("["):
        return [entry.strip() for entry in text.split(",") if entry.strip()]
    if not (documents := parse(text, key)):
        raise UsageError(f"{key} has no value", hint="to remove it, use infctl cluster config unset")
    return documents[0].data


def edit(old: Settings, changes: Mapping[str, Any]) -> Settings:
    """None removes a daemon's key. Return `old` itself if nothing changes. Raises UsageError."""
    new = replace(old, **{field: changes[key] for key, field in CLUSTER_KEYS.items() if key in changes})
    for daemon in SCHEMAS:
        before = old.of(daemon)
        values = {**before.values, **{key: SharedFile(text) for key, text in before.files.items()}}
        values |= {key.partition(".")[2]: value for key, value in changes.items() if key.startswith(f"{daemon}.")}
        files = {key: value.text for key, value in values.items() if isinstance(value, SharedFile)}
        values = {key: value for key, value in values.items() if value is not None and key not in files}
        if (values, files) != (before.values, before.files):
            after = replace(before, id=secrets.token_hex(4), values=values, files=files)
            new = replace(new, daemons={**new.daemons, daemon: after})
    if sum(len(text) for part in new.daemons.values() for text in part.files.values()) > MAX_FILES_BYTES:
        raise UsageError(f"the files exceed {MAX_FILES_BYTES >> 10} KiB", hint="put large ones on the hosts yourself")
    if "tls.cert" in new.of(GATEWAY).files and {"gatewayNames", "gateway.tls.cert"} & changes.keys():
        _check_names(new.of(GATEWAY).files["tls.cert"], new.gateway_names)
    return old if new == old else replace(new, id=secrets.token_hex(4))


def _check_names(certificate: str, wanted: list[str]) -> None:
    """The hosts would serve a certificate for another name, and every client would refuse it."""
    try:
        names = [name.lower() for name in list_names(certificate)]
    except ValueError:
        raise UsageError("gateway.tls.cert is not a PEM certificate") from None
    if wanted and not any(name in names or f"*.{name.partition('.')[2]}" in names for name in wanted):
        message = f"the certificate is for {', '.join(names) or 'no name'}, and not for {', '.join(wanted)}"
        raise UsageError(message, hint="use another certificate, or add its name to gatewayNames")


def list_values(settings: Settings) -> dict[str, Any]:
    values = {key: getattr(settings, field) for key, field in CLUSTER_KEYS.items()}
    for daemon, part in sorted(settings.daemons.items()):
        entries = {**part.values, **{key: SharedFile(text) for key, text in part.files.items()}}
        values |= {f"{daemon}.{key}": value for key, value in sorted(entries.items())}
    return values


def format_value(key: str, value: Any) -> str:
    """Return it as `parse_value` or a duration's flag would read it."""
    if key in CLUSTER_KEYS and not isinstance(value, list):
        unit, size = next((unit for unit in (("d", 86400), ("h", 3600), ("m", 60)) if not value % unit[1]), ("s", 1))
        return f"{value / size:g}{unit}"
    if isinstance(value, list) and all(isinstance(entry, str) for entry in value):
        return ",".join(value) or "[]"
    if isinstance(value, str) and "://" in value and "@" in value:
        return f"{value.partition('://')[0]}://(credentials)@{value.rpartition('@')[2]}"
    return str(value) if isinstance(value, str | SharedFile) else json.dumps(value)


def describe_changes(old: Settings, new: Settings) -> list[str]:
    before, after = list_values(old), list_values(new)

    def show(values: dict[str, Any], key: str) -> str:
        return format_value(key, values[key]) if key in values else "(not set)"

    changed = (key for key in before | after if before.get(key) != after.get(key))
    return [f"{key}: {show(before, key)} -> {show(after, key)}" for key in changed]
