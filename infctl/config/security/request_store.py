"""The credentials for Valkey. The daemons have them in their files, and the CLI in the environment."""

import os
from collections.abc import Sequence
from pathlib import Path

from infctl.config.security.tls_files import check_files, from_settings
from infctl.domain.errors import ConfigError
from infctl.ports.request_store import RequestStoreCredentials


def load_credentials(*, user: str, password_file: str, tls: Sequence[str], origin: str) -> RequestStoreCredentials:
    """`tls` names the CA, certificate and key. Raises ConfigError if a file is unusable."""
    credentials = RequestStoreCredentials(
        user=user,
        password_file=Path(password_file).expanduser().absolute() if password_file else None,
        tls=check_files(from_settings([*tls, ""]), origin, "TLS for the request store"),
    )
    subject = f"the request store's password ({origin})"
    if user and not password_file:
        raise ConfigError(f"{subject}: a user needs a password file")
    try:
        if password_file and not credentials.read_password():
            raise ConfigError(f"{subject}: the first line of {password_file} is empty")
    except OSError as error:
        raise ConfigError(f"{subject}: {password_file}: {error.strerror}") from None
    except UnicodeError:
        raise ConfigError(f"{subject}: {password_file} is not UTF-8 text") from None
    return credentials


def load_environment_credentials() -> RequestStoreCredentials:
    """Raises ConfigError."""
    return load_credentials(
        user=os.environ.get("INFCTL_REQUEST_STORE_USER", ""),
        password_file=os.environ.get("INFCTL_REQUEST_STORE_PASSWORD_FILE", ""),
        tls=[os.environ.get(f"INFCTL_REQUEST_STORE_{name}", "") for name in ("CA", "CERT", "KEY")],
        origin="the environment",
    )
