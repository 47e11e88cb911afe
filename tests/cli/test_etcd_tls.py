"""The CLI against an etcd that requires client certificates, including errors for bad TLS files."""

import asyncio
import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from infctl.adapters.etcd import EtcdStore
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import PoolSpec
from tests.support.network.certs import HAVE_OPENSSL, Authority, answering, tls_etcd
from tests.support.store.etcd import BINARIES

pytestmark = [
    pytest.mark.skipif(not BINARIES, reason="no etcd on this machine"),
    pytest.mark.skipif(not HAVE_OPENSSL, reason="no openssl to make certificates with"),
]

Infctl = Callable[..., "subprocess.CompletedProcess[str]"]


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    ca = Authority(tmp_path_factory.mktemp("tls") / "ours")
    for name in ("server", "client", "other"):
        ca.issue(name)
    ca.issue("old", expired=True)
    (ca.folder / "text.pem").write_text("no certificate\n")
    ca.lock("client", "secret", "locked.key")
    Authority(ca.folder / "foreign").issue("client")
    return ca


@pytest.fixture(scope="module")
def etcd(authority: Authority, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """host:port; the server lives in a loop of its own, in a thread."""
    folder = tmp_path_factory.mktemp("etcd")
    endpoints: list[str] = []
    up = threading.Event()
    down = threading.Event()

    async def serve() -> None:
        async with tls_etcd(BINARIES[0], folder, authority, "server") as endpoint:
            store = EtcdStore([endpoint], tls=authority.files("client"))
            await answering(store)
            await store.put(Keys("default").pool_spec("p"), encode(PoolSpec(name="p", model="llama")))
            await store.close()
            endpoints.append(endpoint)
            up.set()
            await asyncio.to_thread(down.wait)

    thread = threading.Thread(target=asyncio.run, args=(serve(),))
    thread.start()
    try:
        assert up.wait(100)
        yield endpoints[0]
    finally:
        down.set()
        thread.join(20)


@pytest.fixture
def infctl(etcd: str, tmp_path: Path) -> Infctl:
    def run(*words: str, **env: str) -> subprocess.CompletedProcess[str]:
        clean = {k: v for k, v in os.environ.items() if not k.startswith("INFCTL_")}
        full_env = {**clean, "HOME": str(tmp_path), "XDG_CONFIG_HOME": str(tmp_path / "c"), **env}
        argv = [sys.executable, "-m", "infctl.cli.entry", *words]
        return subprocess.run(argv, capture_output=True, text=True, timeout=30, env=full_env)

    return run


def tls_env(folder: Path, ca: str, cert: str, key: str) -> dict[str, str]:
    words = {"INFCTL_ETCD_CA": ca, "INFCTL_ETCD_CERT": cert, "INFCTL_ETCD_KEY": key}
    return {name: str(folder / word) for name, word in words.items() if word}


def test_tls_variables_apply_to_the_endpoints_flag(infctl: Infctl, etcd: str, authority: Authority) -> None:
    files = tls_env(authority.folder, "ca.pem", "client.pem", "client.key")
    process = infctl("get", "pools", "-o", "name", "--endpoints", etcd, **files)
    assert (process.returncode, process.stdout, process.stderr) == (0, "pool/p\n", "")
    again = infctl("get", "pools", "-o", "name", INFCTL_ENDPOINTS=f"https://{etcd}", **files)
    assert (again.returncode, again.stdout) == (0, "pool/p\n")


def test_context_tls_paths_are_relative_to_its_file(
    infctl: Infctl, etcd: str, authority: Authority, tmp_path: Path
) -> None:
    folder = tmp_path / "c" / "infctl"
    folder.mkdir(parents=True)
    for name in ("ca.pem", "client.pem", "client.key"):
        (folder / name).write_bytes((authority.folder / name).read_bytes())
    text = f'current = "prod"\n[contexts.prod]\nendpoints = ["{etcd}"]\ncluster = "default"\nca = "ca.pem"\n'
    (folder / "config.toml").write_text(text + 'cert = "client.pem"\nkey = "client.key"\n')
    wrong = tls_env(authority.folder / "foreign", "ca.pem", "client.pem", "client.key")
    process = infctl("get", "pools", "-o", "name", **wrong)
    assert (process.returncode, process.stdout) == (0, "pool/p\n"), process.stderr
    view = json.loads(infctl("config", "view", "-o", "json").stdout)
    paths = {"ca": str(folder / "ca.pem"), "cert": str(folder / "client.pem"), "key": str(folder / "client.key")}
    assert view["effective"]["etcdTls"] == view["contexts"][0]["spec"]["etcdTls"] == {**paths, "serverName": None}
    assert f"as {folder}/client.pem (context prod)" in infctl("config", "view").stdout


def test_a_tab_press_gets_names_over_tls(infctl: Infctl, etcd: str, authority: Authority, tmp_path: Path) -> None:
    files = tls_env(authority.folder, "ca.pem", "client.pem", "client.key")
    script = (
        "from infctl.client import names; names.LOOKUP_TIMEOUT_S = 10.0; "
        f"print(names.known_names('pool', {etcd!r}), names.known_names('pool', 'https://{etcd}'))"
    )
    env = {**os.environ, **files, "HOME": str(tmp_path), "XDG_CACHE_HOME": str(tmp_path / "cache")}
    process = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=30, env=env)
    assert process.stdout == "['p'] ['p']\n", process.stderr


def test_doctor_reports_expiring_client_and_server_certificates(
    infctl: Infctl, etcd: str, authority: Authority
) -> None:
    """Those of these tests live for two days."""
    process = infctl(
        "doctor", "--endpoints", etcd, "-o", "json", **tls_env(authority.folder, "ca.pem", "client.pem", "client.key")
    )
    checks = [c for c in json.loads(process.stdout)["checks"] if c["check"] == "certificates"]
    expiring = {c["message"].partition(" expires")[0] for c in checks if c["answer"] == "bad"}
    assert expiring == {str(authority.folder / "ca.pem"), str(authority.folder / "client.pem"), f"etcd {etcd}"}
    assert process.returncode == 1


@pytest.mark.parametrize(
    ("ca", "cert", "key", "reason", "message", "hint"),
    [
        ("ca.pem", "old.pem", "old.key", "StoreCertificateExpired", "old.pem expired at 2020-01-02", "be valid"),
        ("foreign/ca.pem", "client.pem", "client.key", "StoreUnknownCa", "signed by an untrusted CA", "CA"),
        ("ca.pem", "foreign/client.pem", "foreign/client.key", "StoreClientCertificateRefused", "rejects", "CA"),
        ("ca.pem", "", "", "StoreClientCertificateRefused", "no client certificate is configured", "--trusted-ca-file"),
    ],
)
def test_tls_failures_have_specific_reasons(
    infctl: Infctl, etcd: str, authority: Authority, ca: str, cert: str, key: str, reason: str, message: str, hint: str
) -> None:
    process = infctl("get", "pools", "--endpoints", etcd, **tls_env(authority.folder, ca, cert, key))
    assert (process.returncode, process.stdout) == (3, "")
    assert f"  reason: {reason}\n" in process.stderr
    assert message in process.stderr and hint in process.stderr.partition("hint: ")[2]


@pytest.mark.parametrize(
    ("ca", "cert", "key", "message"),
    [
        ("nowhere.pem", "client.pem", "client.key", "nowhere.pem: No such file or directory"),
        ("text.pem", "client.pem", "client.key", "text.pem contains no PEM certificates"),
        ("ca.pem", "client.pem", "", "a certificate needs its key: key is missing"),
        ("ca.pem", "", "client.key", "a key needs its certificate: cert is missing"),
        ("ca.pem", "client.pem", "other.key", "client.pem cannot be used with"),
        ("ca.pem", "client.pem", "locked.key", "no password (it has a password)"),
        ("ca.pem", "text.pem", "client.key", "text.pem cannot be used with"),
    ],
)
def test_invalid_tls_files_are_configuration_errors(
    infctl: Infctl, etcd: str, authority: Authority, ca: str, cert: str, key: str, message: str
) -> None:
    process = infctl("get", "pools", "--endpoints", etcd, **tls_env(authority.folder, ca, cert, key))
    assert (process.returncode, process.stdout) == (2, "")
    assert "error: TLS for etcd (--endpoints): " in process.stderr and message in process.stderr
    assert "PRIVATE" not in process.stderr
