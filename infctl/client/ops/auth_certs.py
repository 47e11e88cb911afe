"""`infctl auth certs`: creates a cluster's CA and certificates in a folder.

Invariants: the CA and existing keys are never replaced, so a renewal changes one file; only the owner can read a key.
"""

import ipaddress
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from infctl.config.host_address import host_address
from infctl.config.replace_file import replace_file
from infctl.config.sections.tls import GATEWAY
from infctl.domain.errors import ConfigError, UsageError
from infctl.domain.ids import check_name

Key = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey
PublicKey = ec.EllipticCurvePublicKey | rsa.RSAPublicKey

ETCD_CN = "etcd"  # shared by all members, so that --peer-cert-allowed-cn can keep clients off the peer port
_LONGEST_CN = 64
_CA_DAYS = 3650
_CLOCK_SKEW = timedelta(hours=1)
_PEM = serialization.Encoding.PEM
_LABEL = r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?"
_DNS_NAME = re.compile(rf"({_LABEL}\.)*(?![0-9]+$){_LABEL}")


@dataclass(frozen=True, slots=True)
class Holder:
    """A process or person that gets a certificate, in `NAME/KIND.pem`. Without `addresses` it can only be a client."""

    name: str
    kind: str
    common_name: str
    addresses: frozenset[x509.GeneralName] = frozenset()


def parse_holders(
    etcds: Sequence[str], daemons: Sequence[str], gateways: Sequence[str], users: Sequence[str]
) -> list[Holder]:
    """Parse the values of the command's options. Raises UsageError."""
    hosts = {"etcd": etcds, "daemon": daemons, "gateway": gateways}
    holders = [_parse_host(kind, text) for kind, texts in hosts.items() for text in texts]
    holders += [Holder(check_name(user, "--user"), "user", user) for user in users]
    if not holders:
        raise UsageError("no certificate was requested", hint="pass --etcd, --daemon, --gateway or --user")
    if ETCD_CN in users:
        raise UsageError(f"--user: {ETCD_CN!r} is reserved for etcd's members", hint="choose another name")
    seen = set()
    for holder in holders:
        if holder.name in ("ca.pem", "ca.key"):
            raise UsageError(f"--{holder.kind}: {holder.name!r} is reserved for the CA", hint="choose another name")
        if (holder.kind, holder.name) in seen:
            raise UsageError(f"--{holder.kind}: {holder.name} is given twice", hint="separate addresses with commas")
        seen.add((holder.kind, holder.name))
    # engines can read their key, so it must not be the one that has the daemon's role in etcd
    return holders + [Holder(h.name, "engine", f"engine@{h.name}", h.addresses) for h in holders if h.kind == "daemon"]


def _parse_host(kind: str, text: str) -> Holder:
    name, equals, rest = text.partition("=")
    name = check_name(name.strip(), f"--{kind}")
    extra_addresses = [part.strip().lower() for part in rest.split(",")] if equals else []
    if kind != "gateway" and GATEWAY in (name, *extra_addresses):
        raise UsageError(f"--{kind}: {GATEWAY} identifies gateways", hint="choose another name")
    addresses = {
        parse_address(kind, part) for part in (name, *extra_addresses, *([GATEWAY] if kind == "gateway" else []))
    }
    if kind == "daemon" and not any(isinstance(address, x509.IPAddress) for address in addresses):
        raise UsageError(
            f"--daemon: {name} has no IP address", hint=f"add the `address` of its node.yaml: --daemon {name}=10.0.0.1"
        )
    common_name = ETCD_CN if kind == "etcd" else f"{kind}@{name}"
    if len(common_name) > _LONGEST_CN:
        raise UsageError(f"--{kind}: {name} is too long", hint=f"put it after a shorter name: --{kind} gpu-1={name}")
    return Holder(name, kind, common_name, frozenset(addresses))


def parse_address(kind: str, text: str) -> x509.GeneralName:
    if _DNS_NAME.fullmatch(text):
        return x509.DNSName(text)
    try:
        return x509.IPAddress(ipaddress.ip_address(host_address(text.strip("[]"))))
    except ValueError:
        raise UsageError(
            f"--{kind}: {text!r} is not a host's IP address or DNS name",
            hint="write no port or scheme: 10.0.0.1 or gpu-1.example.com",
        ) from None


def write_certificates(folder: Path, holders: Sequence[Holder], days: int, *, renew: bool = False) -> Iterator[str]:
    """Create what is missing and reissue what is outdated, yielding a line for each. Raises ConfigError."""
    now = datetime.now(UTC)
    if not (folder / "ca.pem").exists() and not (folder / "ca.key").exists():
        create_ca(folder, now)
        yield f"created    {folder / 'ca.pem'}"
    ca, ca_key = load_ca(folder, now)
    for holder in holders:
        path = folder / holder.name / f"{holder.kind}.pem"
        key = ensure_key(path.with_suffix(".key"))
        cert = old = _load(path, x509.load_pem_x509_certificate) if path.exists() else None
        if renew or cert is None or not _is_current(cert, holder, key, ca, now):
            cert = issue(holder, key.public_key(), ca, ca_key, now, min(now + timedelta(days), ca.not_valid_after_utc))
            _write_certificate(path, cert)
        _write_certificate(path.with_name("ca.pem"), ca)
        if cert is old:
            action = "unchanged"
        elif old:
            action = "renewed"
        else:
            action = "created"
        yield f"{action:<10} {path}  CN={holder.common_name}, valid until {cert.not_valid_after_utc:%Y-%m-%d}"


def _is_current(cert: x509.Certificate, holder: Holder, key: Key, ca: x509.Certificate, now: datetime) -> bool:
    """Check the signature, key and names, and that a third of the lifetime is left."""
    try:
        cert.verify_directly_issued_by(ca)
    except InvalidSignature, TypeError, ValueError:
        return False
    names = {name for e in cert.extensions if isinstance(e.value, x509.SubjectAlternativeName) for name in e.value}
    end = cert.not_valid_after_utc
    return (
        cert.subject == _subject(holder.common_name)
        and holder.addresses == frozenset(names)
        and cert.public_key() == key.public_key()
        and end - now > (end - cert.not_valid_before_utc) / 3
    )


def create_ca(folder: Path, now: datetime) -> None:
    key = _create_key(folder / "ca.key")
    name = _subject("infctl CA")
    builder = _builder(name, name, key.public_key(), now, now + timedelta(_CA_DAYS), ca=True)
    _write_certificate(folder / "ca.pem", builder.sign(key, hashes.SHA256()))


def load_ca(folder: Path, now: datetime) -> tuple[x509.Certificate, Key]:
    ca = _load(folder / "ca.pem", x509.load_pem_x509_certificate)
    key = _load_key(folder / "ca.key")
    if ca.public_key() != key.public_key():
        raise ConfigError(f"{folder / 'ca.key'} is not the key of ca.pem", hint="restore the pair from a backup")
    if ca.not_valid_after_utc <= now:
        raise ConfigError(f"{folder / 'ca.pem'} has expired", hint="create a new CA in another --dir")
    return ca, key


def issue(
    holder: Holder, key: PublicKey, ca: x509.Certificate, ca_key: Key, now: datetime, end: datetime
) -> x509.Certificate:
    usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
    builder = _builder(_subject(holder.common_name), ca.subject, key, now, end, ca=False)
    if holder.addresses:
        usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
        builder = builder.add_extension(x509.SubjectAlternativeName(sorted(holder.addresses, key=repr)), False)
    builder = builder.add_extension(x509.ExtendedKeyUsage(usages), False)
    builder = builder.add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), False)
    return builder.sign(ca_key, hashes.SHA256())


def _builder(
    subject: x509.Name, issuer: x509.Name, key: PublicKey, now: datetime, end: datetime, *, ca: bool
) -> x509.CertificateBuilder:
    """Start a certificate with the extensions that strict verifiers, such as Python 3.13, require."""
    unused = ("content_commitment", "key_encipherment", "data_encipherment", "key_agreement")
    flags = dict.fromkeys((*unused, "encipher_only", "decipher_only"), False)
    return (
        x509.CertificateBuilder(issuer, subject, key, x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW)
        .not_valid_after(end)
        .add_extension(x509.BasicConstraints(ca=ca, path_length=0 if ca else None), True)
        .add_extension(x509.KeyUsage(digital_signature=not ca, key_cert_sign=ca, crl_sign=ca, **flags), True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), False)
    )


def _subject(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def ensure_key(path: Path) -> Key:
    return _load_key(path) if path.exists() else _create_key(path)


def _create_key(path: Path) -> Key:
    key = ec.generate_private_key(ec.SECP256R1())
    pem = key.private_bytes(_PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    replace_file(path, pem.decode(), mode=0o600)
    return key


def _write_certificate(path: Path, cert: x509.Certificate) -> None:
    replace_file(path, cert.public_bytes(_PEM).decode(), mode=0o644)


def _load_key(path: Path) -> Key:
    key = _load(path, lambda pem: serialization.load_pem_private_key(pem, None))
    if not isinstance(key, Key):
        raise ConfigError(f"{path}: expected an EC or RSA key")
    return key


def _load[T](path: Path, parse: Callable[[bytes], T]) -> T:
    hint = "restore it from a backup; only a file other than the CA's may be deleted and created again"
    try:
        return parse(path.read_bytes())
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror or error}", hint=hint) from None
    except TypeError, ValueError, UnsupportedAlgorithm:
        raise ConfigError(f"{path}: expected PEM without a password", hint=hint) from None
