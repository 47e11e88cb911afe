"""node.yaml: who this host is, where etcd is, where state lives. It never holds a group: those are in etcd."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import AfterValidator, Field

from infctl.config.check import Name, Part
from infctl.config.engine_tls_part import EngineTlsPart
from infctl.config.gpu_part import GpuPart
from infctl.config.host_address import LOOPBACK, host_address
from infctl.config.limits import LimitsPart
from infctl.config.node_defaults import RUN_DIR, STATE_DIR, default_node_name
from infctl.config.read_api_part import ReadApiPart
from infctl.config.store_tls_part import EtcdTlsPart
from infctl.config.values import AbsolutePath, LogLevel
from infctl.domain.model import Limits

HostAddress = Annotated[str, AfterValidator(host_address)]


class HubPart(Part):
    """For models given as a Hugging Face id. Empty values leave the choice to huggingface_hub and its variables."""

    cache_dir: AbsolutePath = ""
    token_file: AbsolutePath = ""


class NodeConfig(Part):
    """`infctl-noded --config`. Engines outlive the daemon, unless `stop_groups_on_exit`.

    `labels` are for operators, who choose nodes by them. `address` is where engines listen and how other hosts reach
    them; loopback: only gateways of this host do. `container` is what holds the processes of a launch together; `auto`
    is the best of them that works here.
    """

    api_version: Literal["infctl/v1"] = "infctl/v1"
    kind: Literal["NodeConfig"] = "NodeConfig"
    cluster: Name = "default"
    node: Name = Field(default_factory=default_node_name)
    labels: dict[Name, Name] = Field(default_factory=dict)
    address: HostAddress = LOOPBACK
    engine_tls: EngineTlsPart = Field(default_factory=EngineTlsPart)
    endpoints: list[str] = Field(default_factory=list)
    etcd_tls: EtcdTlsPart = Field(default_factory=EtcdTlsPart)
    state_dir: str = STATE_DIR
    run_dir: str = RUN_DIR
    stop_groups_on_exit: bool = False
    log_level: LogLevel = "info"
    read_api: ReadApiPart = Field(default_factory=ReadApiPart)
    hub: HubPart = Field(default_factory=HubPart)
    container: Literal["auto", "systemd", "cgroup", "session"] = "auto"
    gpu: GpuPart = Field(default_factory=GpuPart)
    limits_: LimitsPart = Field(default_factory=LimitsPart, alias="limits")

    @property
    def limits(self) -> Limits:
        return self.limits_.to_limits()
