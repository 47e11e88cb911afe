"""The `connections` section of gateway.yaml."""

from typing import Annotated

from pydantic import Field

from infctl.config.security.access import ConnectionLimits
from infctl.config.validation.check import Part

_DEFAULT = ConnectionLimits()
Wait = Annotated[float, Field(ge=1, le=3600)]


class ConnectionsPart(Part):
    """Timeouts for request headers, request bodies, idle connections and clients that stop reading, and limits on
    connections in total and per address (0: no separate limit)."""

    head_seconds: Wait = _DEFAULT.head
    body_seconds: Wait = _DEFAULT.body
    idle_seconds: Wait = _DEFAULT.idle
    slow_client_seconds: Wait = _DEFAULT.slow_client
    most: int = Field(default=_DEFAULT.most, ge=1, le=1_000_000)
    most_per_address: int = Field(default=_DEFAULT.most_per_address, ge=0)
    max_header_bytes: int = Field(default=_DEFAULT.header_bytes, ge=1024, le=1 << 20)

    def bounds(self) -> ConnectionLimits:
        return ConnectionLimits(
            head=self.head_seconds,
            body=self.body_seconds,
            idle=self.idle_seconds,
            slow_client=self.slow_client_seconds,
            most=self.most,
            most_per_address=self.most_per_address,
            header_bytes=self.max_header_bytes,
        )
