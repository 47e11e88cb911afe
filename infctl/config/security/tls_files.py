"""Resolves TLS file settings and checks the files before anything connects.

All etcd TLS settings come from one source: the flags, else the environment (`VARIABLES`), else the config file.
"""

import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from infctl.domain.errors import ConfigError
from infctl.ports.tls import TlsFiles

VARIABLES = ("INFCTL_ETCD_CA", "INFCTL_ETCD_CERT", "INFCTL_ETCD_KEY", "INFCTL_ETCD_SERVER_NAME")


def from_settings(settings: Sequence[str], folder: Path | None = None) -> TlsFiles | None:
    """Build from CA, certificate, key and server name; None if all are empty. Paths are relative to `folder`."""
    ca, cert, key, server_name = settings
    if not (ca or cert or key or server_name):
        return None

    def resolve(text: str) -> Path | None:
        expanded = Path(text).expanduser() if text else None
        return Path(os.path.abspath((folder or Path.cwd()) / expanded)) if expanded else None

    return TlsFiles(resolve(ca), resolve(cert), resolve(key), server_name)


def from_environment(environ: Mapping[str, str] = os.environ) -> TlsFiles | None:
    return from_settings([environ.get(name, "") for name in VARIABLES])


def missing_half(cert: object, key: object) -> str:
    """Return an error message if only one of certificate and key is set, else ""."""
    if cert and not key:
        return "a certificate needs its key: key is missing"
    return "a key needs its certificate: cert is missing" if key and not cert else ""


def check_files(files: TlsFiles | None, origin: str, purpose: str = "TLS for etcd") -> TlsFiles | None:
    """Return `files` if they are readable and match. Raises ConfigError naming the file and `origin`."""
    if files is None:
        return None
    if problem := missing_half(files.cert, files.key):
        raise ConfigError(f"{purpose} ({origin}): {problem}")
    for path in files.paths:
        try:
            path.read_bytes()
        except OSError as error:
            raise ConfigError(f"{purpose} ({origin}): {path}: {error.strerror or error}") from None
    import ssl  # slow to load, and not needed without TLS

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    subject = f"{purpose} ({origin})"
    if files.ca:
        ca = files.ca
        _load_or_fail(lambda: context.load_verify_locations(ca), ca, subject, "contains no PEM certificates")
    if files.cert and files.key:
        cert = files.cert
        key = files.key
        _load_or_fail(
            lambda: context.load_cert_chain(cert, key, password=_refuse_password),
            cert,
            subject,
            f"cannot be used with {key}: both must be PEM, and the key must match and have no password",
        )
    return files


def _load_or_fail(load: Callable[[], None], path: Path, subject: str, problem: str) -> None:
    try:
        load()
    except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
        text = getattr(error, "reason", None) or getattr(error, "strerror", None) or error
        raise ConfigError(f"{subject}: {path} {problem} ({text})") from None


def _refuse_password() -> str:
    raise ValueError("it has a password")  # otherwise OpenSSL prompts on the terminal, and a daemon hangs
