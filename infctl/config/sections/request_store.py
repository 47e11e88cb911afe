"""The `requestStore` sections of gateway.yaml and node.yaml."""

from typing import Self

from pydantic import model_validator

from infctl.config.security.request_store import load_credentials
from infctl.config.validation.check import Part
from infctl.ports.request_store import RequestStoreAddress, RequestStoreCredentials


class CredentialsPart(Part):
    """The credentials for Valkey or Redis. `ca`, `cert` and `key` are PEM files for TLS."""

    user: str = ""
    password_file: str = ""
    ca: str = ""
    cert: str = ""
    key: str = ""

    def load_credentials(self) -> RequestStoreCredentials:
        """Raises ConfigError."""
        tls = (self.ca, self.cert, self.key)
        return load_credentials(user=self.user, password_file=self.password_file, tls=tls, origin="requestStore")


class RequestStorePart(CredentialsPart):
    """Moves request data from etcd to the Valkey or Redis at `url`. `ca`, `cert` and `key` are PEM files for TLS."""

    url: str = ""

    @model_validator(mode="after")
    def _check_url(self) -> Self:
        if self.url and not RequestStoreAddress.parse(self.url).tls and (self.ca or self.cert or self.key):
            raise ValueError("certificates need a URL with TLS, which starts with valkeys")
        return self

    def load(self) -> tuple[RequestStoreAddress, RequestStoreCredentials] | None:
        """Return None if request data stays in etcd. Raises ConfigError."""
        return (RequestStoreAddress.parse(self.url), self.load_credentials()) if self.url else None
