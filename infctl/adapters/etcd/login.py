"""Password login for the CLI; long-running processes use certificates.

The password never appears in a message or log. A call rejected for its token was not executed, so it is safe to retry.
"""

from typing import Any, Protocol

from infctl.adapters.etcd.messages import message
from infctl.domain.errors import ConfigError
from infctl.ports.login import PasswordLogin


class Call(Protocol):
    """`Member.unary` without a login."""

    async def __call__(self, rpc: str, request: Any, timeout: float, metadata: Any) -> Any: ...


class Session:
    """A login token, valid on all members."""

    def __init__(self, login: PasswordLogin) -> None:
        self._login = login
        self.token = ""

    @property
    def metadata(self) -> tuple[tuple[str, str], ...]:
        return (("token", self.token),) if self.token else ()

    async def renew(self, call: Call, timeout: float) -> None:
        """Get a new token. Raises ConfigError if the password file is unreadable."""
        file = self._login.password_file
        try:
            lines = file.read_text(encoding="utf-8").splitlines()
        except (OSError, UnicodeDecodeError) as error:
            raise ConfigError(f"the password for etcd cannot be read from {file}: {error}") from None
        request = message("AuthenticateRequest")(name=self._login.user, password=lines[0] if lines else "")
        self.token = (await call("Authenticate", request, timeout, ())).token
