"""`infctl auth certs`: what it creates passes real handshakes, and running it again loses nothing."""

import ssl
from datetime import UTC, datetime, timedelta

import pytest

from infctl.cli.entry import run
from infctl.client.ops import auth_certs
from infctl.config.security.tls_check import try_files
from infctl.domain.errors import ConfigError
from infctl.ports.tls import TlsFiles
from tests.support.network.certs import HAVE_OPENSSL, Authority

HOST = "--etcd a=10.0.0.1 --daemon a=10.0.0.1,[fd00::1] --gateway a=10.0.0.1,LLM.example.com --user amy"


@pytest.fixture
def certs(tmp_path, capsys):
    def call(words):
        code = run(["auth", "certs", "--dir", str(tmp_path), *words.split()])
        out, err = capsys.readouterr()
        return code, [line.split()[0] for line in out.splitlines()], err

    return call


def is_accepted(folder, holder, name):
    pem = folder / f"{holder}.pem"
    try:
        try_files(TlsFiles(pem.with_name("ca.pem"), pem, pem.with_suffix(".key")), name, "test", mutual=True)
    except ConfigError:
        return False
    return True


def contents(folder, pattern="*.*"):
    return {path: path.read_bytes() for path in folder.rglob(pattern)}


def test_each_certificate_is_valid_for_its_names_only(certs, tmp_path, monkeypatch):
    def strict(*args, create=ssl.create_default_context, **options):
        context = create(*args, **options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT  # the default from Python 3.13 on
        return context

    monkeypatch.setattr("ssl.create_default_context", strict)
    assert certs(HOST) == (0, ["created"] * 6, "")
    names = ("a", "10.0.0.1", "10.0.0.2", "fd00::1", "llm.example.com", "gateway.infctl", "amy")
    holders = ("a/etcd", "a/daemon", "a/gateway", "amy/user")
    assert {holder: [name for name in names if is_accepted(tmp_path, holder, name)] for holder in holders} == {
        "a/etcd": ["a", "10.0.0.1"],
        "a/daemon": ["a", "10.0.0.1", "fd00::1"],
        "a/gateway": ["a", "10.0.0.1", "llm.example.com", "gateway.infctl"],
        "amy/user": [],
    }
    assert [path.stat().st_mode & 0o777 for path in tmp_path.rglob("*.key")] == [0o600] * 6
    assert list(tmp_path.rglob("ca.key")) == [tmp_path / "ca.key"]


def test_only_outdated_certificates_are_reissued_and_keys_stay(certs, tmp_path, monkeypatch):
    certs(HOST)
    before = contents(tmp_path)
    keys = contents(tmp_path, "*.key")
    assert certs(HOST)[1] == ["unchanged"] * 5 and contents(tmp_path) == before
    assert certs("--etcd a=10.0.0.2 --user amy")[1] == ["renewed", "unchanged"]
    assert is_accepted(tmp_path, "a/etcd", "10.0.0.2") and not is_accepted(tmp_path, "a/etcd", "10.0.0.1")
    assert certs("--user amy --renew")[1] == ["renewed"]

    class Later(datetime):
        @classmethod
        def now(cls, tz=None):
            return datetime.now(UTC) + timedelta(days=300)

    monkeypatch.setattr(auth_certs, "datetime", Later)
    assert certs("--user amy")[1] == ["renewed"]
    assert contents(tmp_path, "*.key") == keys


@pytest.mark.skipif(not HAVE_OPENSSL, reason="no openssl to make a CA with")
def test_own_ca_with_bom_and_crlf_signs(certs, tmp_path):
    Authority(tmp_path)
    for path in (tmp_path / "ca.pem", tmp_path / "ca.key"):
        path.write_bytes(b"\xef\xbb\xbf" + path.read_bytes().replace(b"\n", b"\r\n"))
    assert certs("--etcd a") == (0, ["created"], "") and is_accepted(tmp_path, "a/etcd", "a")


@pytest.mark.parametrize("damage", ["missing key", "missing certificate", "empty key", "other key"])
def test_a_damaged_ca_is_reported_and_never_replaced(certs, tmp_path, damage):
    certs("--user amy")
    path = tmp_path / ("ca.key" if damage.endswith("key") else "ca.pem")
    path.unlink()
    if not damage.startswith("missing"):
        path.write_bytes((tmp_path / "amy/user.key").read_bytes() if damage == "other key" else b"")
    before = contents(tmp_path)
    code, _, error = certs("--user bob")
    assert code == 2 and path.name in error and contents(tmp_path) == before


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("", "no certificate"),
        ("--etcd a=10.0.0.1:2379", "no port"),
        ("--etcd a=10.0.0.256", "not a host's"),
        ("--etcd a=0.0.0.0", "not a host's"),
        ("--etcd a=", "not a host's"),
        ("--etcd a --etcd a=10.0.0.1", "twice"),
        ("--daemon a", "no IP address"),
        ("--daemon a=10.0.0.1,gateway.infctl", "identifies gateways"),
        (f"--gateway {'a' * 60}", "too long"),
        ("--user ../amy", "not a valid name"),
        ("--user etcd", "reserved"),
        ("--user ca.key", "reserved"),
        ("--user amy --days 0", "--days"),
    ],
)
def test_bad_input_writes_nothing(certs, tmp_path, words, message):
    code, _, error = certs(words)
    assert code == 2 and message in error and list(tmp_path.iterdir()) == []
