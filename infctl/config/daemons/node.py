"""The schema of node.yaml. Groups are not configured here: they are in etcd."""

from typing import Annotated, Literal

from pydantic import AfterValidator, Field

from infctl.config.host_address import host_address
from infctl.config.node_defaults import (
    CLEANUP_AFTER_SECONDS,
    CLEANUP_LOGS,
    IMAGE_RUNTIME,
    NodeDefaults,
    default_node_name,
)
from infctl.config.sections.gpu import GpuPart
from infctl.config.sections.limits import LimitsPart
from infctl.config.sections.read_api import ReadApiPart
from infctl.config.sections.request_store import CredentialsPart
from infctl.config.sections.tls import EngineTlsPart, EtcdTlsPart
from infctl.config.validation.check import Name, Part
from infctl.config.validation.values import AbsolutePath, LogLevel, MountText
from infctl.domain.model import Limits

HostAddress = Annotated[str, AfterValidator(host_address)]


class HubPart(Part):
    """For models given as a Hugging Face id. Empty values leave the choice to huggingface_hub and its variables."""

    cache_dir: AbsolutePath = ""
    token_file: AbsolutePath = ""


class ImagesPart(Part):
    """For groups with an image. They may mount `allowed_mounts` and what is below, read-only unless it has `:rw`."""

    runtime: Literal["auto", "podman", "docker"] = IMAGE_RUNTIME
    allowed_mounts: list[MountText] = Field(default_factory=list)


class CleanupPart(Part):
    """How long the files of a deleted group stay on this host, and whether its engines' logs are removed too."""

    after_seconds: float = Field(default=CLEANUP_AFTER_SECONDS, ge=1)
    logs: bool = CLEANUP_LOGS


class NodeConfig(Part):
    """`infctl-noded --config`. Engines outlive the daemon unless `stop_groups_on_exit` is set.

    Operators select nodes by `labels`. Engines listen on `address`; on loopback only local gateways reach them.
    `container` groups the processes of a launch; `auto` picks the best available kind. Engines run as
    `engine_user`, or without it as the daemon's own user.
    """

    api_version: Literal["infctl/v1"] = "infctl/v1"
    kind: Literal["NodeConfig"] = "NodeConfig"
    cluster: Name = NodeDefaults.cluster
    node: Name = Field(default_factory=default_node_name)
    labels: dict[Name, Name] = Field(default_factory=dict)
    address: HostAddress = NodeDefaults.address
    engine_tls: EngineTlsPart = Field(default_factory=EngineTlsPart)
    endpoints: list[str] = Field(default_factory=list)
    etcd_tls: EtcdTlsPart = Field(default_factory=EtcdTlsPart)
    request_store: CredentialsPart = Field(default_factory=CredentialsPart)
    state_dir: str = NodeDefaults.state_dir
    run_dir: str = NodeDefaults.run_dir
    stop_groups_on_exit: bool = NodeDefaults.stop_groups_on_exit
    log_level: LogLevel = NodeDefaults.log_level
    read_api: ReadApiPart = Field(default_factory=ReadApiPart)
    hub: HubPart = Field(default_factory=HubPart)
    images: ImagesPart = Field(default_factory=ImagesPart)
    container: Literal["auto", "systemd", "cgroup", "session"] = "auto"
    engine_user: str = ""
    watch_certificates: list[str] = Field(default_factory=list)
    cleanup: CleanupPart = Field(default_factory=CleanupPart)
    gpu: GpuPart = Field(default_factory=GpuPart)
    limits_: LimitsPart = Field(default_factory=LimitsPart, alias="limits")

    @property
    def limits(self) -> Limits:
        return self.limits_.to_limits()
