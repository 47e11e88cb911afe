"""The settings that all hosts of a cluster share (ADR 41). They hold secrets, so only admins may read them."""

from typing import Any

import msgspec

from infctl.store.codec import Record

GATEWAY = "gateway"
NODE = "node"


class DaemonSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Keys of gateway.yaml or node.yaml, such as `tls.cert`. `files` has the text of those that name a shared file.

    `id` is new with every change.
    """

    id: str = ""
    values: dict[str, Any] = {}
    files: dict[str, str] = {}


class Settings(Record, frozen=True, kw_only=True):
    """`access/settings`. `id` is new with every change. The keys of `daemons` are `GATEWAY` and `NODE`."""

    id: str
    gateway_names: list[str]
    certificate_seconds: float
    snapshot_seconds: float
    daemons: dict[str, DaemonSettings] = msgspec.field(default_factory=dict)

    def of(self, daemon: str) -> DaemonSettings:
        return self.daemons.get(daemon, DaemonSettings())


class SettingsChange(Record, frozen=True, kw_only=True):
    """`access/settings-change`, on a lease of the command that makes it. The `hosts` should have these settings."""

    settings: Settings
    hosts: list[str]
