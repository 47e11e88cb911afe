"""Which certificates a host or a user has. A signing request decides only the public key."""

import contextlib
import time
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from infctl.adapters.etcd.tls import validity
from infctl.client.hosts.state import FOLDER, ClusterInfo, HostState
from infctl.client.ops import auth_certs
from infctl.config.replace_file import replace_file
from infctl.config.sections.tls import GATEWAY
from infctl.domain.errors import ConfigError, UsageError
from infctl.ports.tls import TlsFiles
from infctl.store.records.access import CONTROL, WORKER, Identity

CONTROL_NAME = "control.infctl"  # only control hosts can serve under it
_USER_LIFETIME = timedelta(days=365)  # no agent renews a laptop's
_CERTIFICATES = {WORKER: ("daemon", "engine"), CONTROL: ("daemon", "engine", "gateway", "etcd", "control", "admin")}
_FIXED_NAMES = {"etcd": auth_certs.ETCD_CN, "control": "root"}


def list_certificates(kind: str) -> tuple[str, ...]:
    return _CERTIFICATES.get(kind, ("user",))


def tls_files(certificate: str, folder: Path = FOLDER) -> TlsFiles:
    return TlsFiles(folder / "ca.pem", folder / f"{certificate}.pem", folder / f"{certificate}.key")


def read_expiries(kind: str) -> dict[str, float]:
    """One that cannot be read has 0."""
    expiries = dict.fromkeys(list_certificates(kind), 0.0)
    for name in expiries:
        with contextlib.suppress(OSError, ValueError):
            expiries[name] = validity((FOLDER / f"{name}.pem").read_text())[1].timestamp()
    return expiries


def seconds_left(state: HostState) -> float:
    return min(read_expiries(state.kind).values()) - time.time()


def make_signing_requests(kind: str, folder: Path = FOLDER) -> dict[str, str]:
    """Create the keys that are missing."""
    builder = x509.CertificateSigningRequestBuilder(x509.Name([]))
    requests = {}
    for name in list_certificates(kind):
        request = builder.sign(auth_certs.ensure_key(folder / f"{name}.key"), hashes.SHA256())
        requests[name] = request.public_bytes(serialization.Encoding.PEM).decode()
    return requests


def sign(identity: Identity, cluster: ClusterInfo, requests: Mapping[str, str]) -> dict[str, str]:
    """Return the certificates by file name. Raises UsageError or ConfigError."""
    if others := requests.keys() - list_certificates(identity.kind):
        raise UsageError(f"a {identity.kind} gets no certificate for {', '.join(sorted(others))}")
    now = datetime.now(UTC)
    ca, ca_key = auth_certs.load_ca(FOLDER, now)
    more_names = {"control": [CONTROL_NAME], "gateway": [GATEWAY, identity.name, *cluster.gateway_names]}
    files = {}
    for name, request in requests.items():
        addresses = [] if name in ("user", "admin") else [identity.address, *more_names.get(name, ())]
        common_name = _FIXED_NAMES.get(name) or identity.common_name(name)
        names = frozenset(auth_certs.parse_address("name", address) for address in addresses)
        holder = auth_certs.Holder(identity.name, name, common_name, names)
        lifetime = _USER_LIFETIME if name == "user" else timedelta(seconds=cluster.certificate_seconds)
        certificate = auth_certs.issue(holder, _read_public_key(request), ca, ca_key, now, now + lifetime)
        files[f"{name}.pem"] = certificate.public_bytes(serialization.Encoding.PEM).decode()
    return files


def sign_own(state: HostState) -> None:
    """A control host needs no other, so that a cluster can start after all its certificates have expired."""
    save_files(sign(state.identity, state.cluster, make_signing_requests(state.kind)))


def save_files(files: Mapping[str, str], folder: Path = FOLDER) -> None:
    for name, text in files.items():
        if Path(name).name != name:
            raise ConfigError(f"a control host has sent the file name {name!r}")
        replace_file(folder / name, text, mode=0o600)
        if name.endswith(".pem"):
            (folder / name).chmod(0o644)


def _read_public_key(pem: str) -> ec.EllipticCurvePublicKey:
    with contextlib.suppress(ValueError, UnsupportedAlgorithm):
        request = x509.load_pem_x509_csr(pem.encode())
        key = request.public_key()
        if request.is_signature_valid and isinstance(key, ec.EllipticCurvePublicKey):
            return key
    raise UsageError("expected a signing request for an EC key")
