"""Mutual TLS against every etcd version: valid files work, each invalid one is diagnosed, and roles are enforced."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path

import pytest

from infctl.adapters.etcd import EtcdStore, TlsFiles
from infctl.adapters.etcd.tls import credentials, own_fault, validity
from infctl.adapters.etcd_binary import EtcdBinary
from infctl.domain.errors import ConfigError, StoreUnavailable
from infctl.ports.store import Alive, Compare, Delete, Interrupted, Put
from tests.support.network.certs import HAVE_OPENSSL, Authority, answering, etcdctl, tls_etcd
from tests.support.store.etcd import BINARIES, Reader, live_etcd

pytestmark = [
    pytest.mark.skipif(not BINARIES, reason="no etcd on this machine"),
    pytest.mark.skipif(not HAVE_OPENSSL, reason="no openssl to make certificates with"),
]

every_etcd = pytest.mark.parametrize("binary", BINARIES, ids=lambda binary: binary.version_text)


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    authority = Authority(tmp_path_factory.mktemp("tls") / "ours")
    for name in ("server", "client"):
        authority.issue(name)
    authority.issue("old", expired=True)
    authority.issue("named", host="DNS:etcd.example")
    return authority


@pytest.fixture(scope="module")
def foreign(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    authority = Authority(tmp_path_factory.mktemp("tls") / "foreign")
    authority.issue("client")
    return authority


@asynccontextmanager
async def tls_store(endpoint: str, files: TlsFiles | None) -> AsyncIterator[EtcdStore]:
    store = EtcdStore([endpoint], tls=files)
    try:
        yield store
    finally:
        await store.close()


@every_etcd
async def test_calls_and_watches_work_over_mutual_tls(authority: Authority, binary: EtcdBinary, tmp_path: Path) -> None:
    async with (
        tls_etcd(binary, tmp_path, authority, "server") as endpoint,
        tls_store(f"https://{endpoint}", authority.files("client")) as store,
    ):
        await answering(store)
        revision = await store.put("k", b"v")
        reader = Reader(store.watch("k", start_revision=revision))
        await reader.until_keys("k")
        await reader.until(lambda reader: reader.count(Alive))
        lease = await store.grant(30)
        assert await store.keep_alive(lease.id, timeout=20) == lease.ttl_s
        await reader.close()


@every_etcd
async def test_tls_failures_have_reasons_and_hints(
    authority: Authority, foreign: Authority, binary: EtcdBinary, tmp_path: Path
) -> None:
    client = authority.files("client")
    foreign_client = foreign.files("client", ca=authority.folder / "ca.pem")
    cases = [
        # server's certificate, our files, what it is called, in the message, in the hint
        ("old", client, "StoreCertificateExpired", "server has expired", "renew"),
        (
            "server",
            authority.files("old"),
            "StoreCertificateExpired",
            "old.pem expired at 2020-01-02",
            "--trusted-ca-file",
        ),
        (
            "server",
            authority.files("client", ca=foreign.folder / "ca.pem"),
            "StoreUnknownCa",
            "untrusted CA",
            "CA file",
        ),
        ("server", foreign_client, "StoreClientCertificateRefused", "rejects our client", "--trusted-ca-file"),
        ("server", authority.files(), "StoreClientCertificateRefused", "no client certificate", "--trusted-ca-file"),
        ("named", client, "StoreHostMismatch", "another host name", "subjectAltName"),
    ]

    async def check_failure(number: int, server: str, files: TlsFiles, reason: str, message: str, hint: str) -> None:
        async with (
            tls_etcd(binary, tmp_path / str(number), authority, server) as endpoint,
            tls_store(endpoint, files) as store,
        ):
            for call in (store.get("k", timeout=20), store.put("k", b"", timeout=20), store.keep_alive(1, timeout=20)):
                with pytest.raises(StoreUnavailable) as caught:
                    await call
                assert caught.value.reason == reason, caught.value.message
                assert message in caught.value.message and hint in caught.value.hint
            watch = store.watch("k", start_revision=0)
            async with asyncio.timeout(45):
                interruption = await anext(watch)
            assert isinstance(interruption, Interrupted) and message in interruption.reason
            await watch.aclose()

    async def check_server_name() -> None:
        files = authority.files("client", server_name="etcd.example")
        async with (
            tls_etcd(binary, tmp_path / "name", authority, "named") as endpoint,
            tls_store(endpoint, files) as store,
        ):
            await answering(store)

    async with asyncio.timeout(200):
        await asyncio.gather(*(check_failure(n, *case) for n, case in enumerate(cases)), check_server_name())


@every_etcd
async def test_tls_and_plain_mismatch_has_a_hint(authority: Authority, binary: EtcdBinary, tmp_path: Path) -> None:
    async with tls_etcd(binary, tmp_path, authority, "server") as endpoint:
        async with tls_store(endpoint, authority.files("client")) as store:
            await answering(store)
        async with tls_store(f"http://{endpoint}", None) as store:
            with pytest.raises(StoreUnavailable) as caught:
                await store.get("k", timeout=10)
            assert "https://" in caught.value.hint
    async with (
        live_etcd(binary, tmp_path / "plain") as etcd,
        tls_store(f"https://{etcd.endpoint}", authority.files("client")) as store,
    ):
        with pytest.raises(StoreUnavailable) as caught:
            await store.get("k", timeout=10)
        assert caught.value.reason == "StoreTlsFailed" and "http://" in caught.value.hint


@every_etcd
async def test_role_limits_a_daemons_certificate(authority: Authority, binary: EtcdBinary, tmp_path: Path) -> None:
    """The CN is the user: no password, no token that could expire."""
    authority.issue("root-user", cn="root")
    authority.issue("daemon", cn="node-n1")
    authority.issue("nobody", cn="nobody")
    root = authority.files("root-user")
    async with tls_etcd(binary, tmp_path, authority, "server") as endpoint:
        async with tls_store(endpoint, root) as store:
            await answering(store)
            start = await store.put("/c/nodes/n2/lease", b"")
        for command in (
            "user add root --no-password",
            "user grant-role root root",
            "user add node-n1 --no-password",
            "role add node-n1",
            "role grant-permission node-n1 --prefix=true readwrite /c/nodes/n1/",
            "role grant-permission node-n1 --prefix=true read /c/pools/",
            "user grant-role node-n1 node-n1",
            "auth enable",
        ):
            await asyncio.to_thread(etcdctl, endpoint, root, *command.split())
        async with tls_store(endpoint, authority.files("daemon")) as store:
            lease = await store.grant(60)
            own_key = "/c/nodes/n1/lease"
            await store.put(own_key, b"", lease=lease.id)
            held = Compare.held_by(own_key, lease.id)
            assert (await store.txn((held,), (Put("/c/nodes/n1/status", b""),))).succeeded
            assert await store.keep_alive(lease.id, timeout=20) > 0 and (await store.range("/c/pools/")).kvs == ()
            reader = Reader(store.watch("/c/nodes/n1/", start_revision=start))
            await reader.until(lambda reader: len(reader.events) == 2)
            for call in (
                store.put("/c/nodes/n2/lease", b"stolen"),
                store.txn((held,), (Put(own_key, b""), Put("/c/pools/p", b""))),
                store.txn((), (Delete("/c/nodes/", prefix=True),)),
                store.get("/c/secrets/a"),
                store.range("/c/"),
            ):
                with pytest.raises(StoreUnavailable) as caught:
                    await call
                assert caught.value.reason == "StorePermissionDenied" and "role" in caught.value.hint
            for revision in (0, start):
                refused = store.watch("/c/nodes/", start_revision=revision)
                async with asyncio.timeout(45):
                    interruption = await anext(refused)
                assert isinstance(interruption, Interrupted) and "permission denied" in interruption.reason
                await refused.aclose()
            assert [event.key for event in reader.events] == [own_key, "/c/nodes/n1/status"]
            await reader.close()
            await store.revoke(lease.id)
        async with tls_store(endpoint, authority.files("nobody")) as store:
            with pytest.raises(StoreUnavailable) as caught:
                await store.put("/c/nodes/n1/lease", b"")
            assert caught.value.reason == "StorePermissionDenied"
        async with tls_store(endpoint, root) as store:
            kv = await store.get("/c/nodes/n2/lease")
            assert kv and kv.value == b"" and await store.get("/c/nodes/n1/lease") is None


def test_the_dates_of_a_certificate_are_read(authority: Authority) -> None:
    begins, ends = validity((authority.folder / "old.pem").read_text())
    assert (begins, ends) == (datetime(2020, 1, 1, tzinfo=UTC), datetime(2020, 1, 2, tzinfo=UTC))
    begins, ends = validity((authority.folder / "ca.pem").read_text())
    assert begins <= datetime.now(UTC) < ends
    assert own_fault(authority.files("client"), datetime.now(UTC)) == ""
    assert "not valid before" in own_fault(authority.files("client"), datetime(2000, 1, 1, tzinfo=UTC))


@pytest.mark.parametrize(
    "text", ["", "no certificate", "-----BEGIN CERTIFICATE-----\nMAA=\n-----END CERTIFICATE-----\n"]
)
def test_invalid_certificate_has_no_dates(text: str, tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"."):
        validity(text)
    (tmp_path / "bad.pem").write_text(text)
    assert own_fault(TlsFiles(cert=tmp_path / "bad.pem"), datetime.now(UTC)) == ""


def test_a_file_that_cannot_be_read_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"nothing\.pem"):
        credentials(TlsFiles(ca=tmp_path / "nothing.pem"))
