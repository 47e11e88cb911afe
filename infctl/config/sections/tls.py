"""The TLS sections of node.yaml and gateway.yaml."""

from typing import Self

from pydantic import model_validator

from infctl.config.security.tls_files import from_settings, missing_half
from infctl.config.validation.check import Name, Part
from infctl.ports.tls import TlsFiles

GATEWAY = "gateway.infctl"


class ServerTlsPart(Part):
    """PEM files of a listener; `client_ca` signs the clients' certificates."""

    cert: str = ""
    key: str = ""
    client_ca: str = ""

    @model_validator(mode="after")
    def _check_complete(self) -> Self:
        if problem := missing_half(self.cert, self.key):
            raise ValueError(problem)
        if self.client_ca and not self.cert:
            raise ValueError("clientCa needs a server certificate: cert and key are missing")
        return self

    def files(self) -> TlsFiles | None:
        return from_settings((self.client_ca, self.cert, self.key, ""))


class EtcdTlsPart(Part):
    """PEM files for etcd; `server_name` is verified instead of the server's address."""

    ca: str = ""
    cert: str = ""
    key: str = ""
    server_name: str = ""

    @model_validator(mode="after")
    def _check_complete(self) -> Self:
        if problem := missing_half(self.cert, self.key):
            raise ValueError(problem)
        return self

    def files(self) -> TlsFiles | None:
        return from_settings((self.ca, self.cert, self.key, self.server_name))


class EngineTlsPart(Part):
    """PEM files of this host's engines, all or none. The certificate is for the node's `address`, signed by `ca`."""

    cert: str = ""
    key: str = ""
    ca: str = ""

    @model_validator(mode="after")
    def _check_complete(self) -> Self:
        if any(paths := (self.cert, self.key, self.ca)) and not all(paths):
            raise ValueError("cert, key and ca are all needed")
        return self

    def files(self) -> TlsFiles | None:
        return from_settings((self.ca, self.cert, self.key, "")) if self.cert else None


class PeerTlsPart(EngineTlsPart):
    """PEM files, all or none. Every gateway presents a certificate signed by `ca` with the DNS name `name`, which no
    other certificate may have. It need not contain addresses."""

    name: Name = GATEWAY

    def files(self) -> TlsFiles | None:
        return from_settings((self.ca, self.cert, self.key, self.name)) if self.cert else None
