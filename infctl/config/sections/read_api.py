"""The `readApi` section of node.yaml."""

from pathlib import Path
from typing import Annotated

from pydantic import AfterValidator, Field

from infctl.config.sections.tls import ServerTlsPart
from infctl.config.security.read_api import DEFAULT, ReadApi, host_port
from infctl.config.validation.check import Part


def _check_address(text: str) -> str:
    if text:
        host_port(text)
    return text


Address = Annotated[str, AfterValidator(_check_address)]


class ReadApiPart(Part):
    """`advertise` is the published address, if it differs from `listen`.

    With `tls.client_ca`, only clients with a certificate signed by it are served.
    """

    listen: Address = DEFAULT
    advertise: Address = ""
    token_file: str = ""
    tls: ServerTlsPart = Field(default_factory=ServerTlsPart)

    def read_api(self, listen: str = "") -> ReadApi:
        """Return the effective settings; `listen` overrides the file."""
        host, port = host_port(listen or self.listen)
        token = Path(self.token_file).expanduser().absolute() if self.token_file else None
        return ReadApi(host, port, self.advertise, token, self.tls.files())
