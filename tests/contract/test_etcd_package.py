"""Finding and downloading etcd: upstream is a server on loopback, and the real apt has a repository in a folder."""

import hashlib
import os
import shutil
import socket
import subprocess
import time

import pytest

from infctl.adapters.etcd_binary import find_current_etcd, find_etcd
from infctl.domain.errors import NotFound
from tests.support.store.etcd_mirror import serve_mirror, write_etcd

needs_apt = pytest.mark.skipif(not shutil.which("apt-get"), reason="no apt on this machine")


@pytest.fixture
def env(tmp_path, monkeypatch):
    """A Debian 12 without etcd, whose only package source is the folder `mirror`."""
    monkeypatch.setattr("infctl.adapters.etcd_binary.packaged_etcd", lambda: None)
    monkeypatch.setattr("sys.executable", str(tmp_path / "python"))
    monkeypatch.setattr("platform.freedesktop_os_release", lambda: {"VERSION_CODENAME": "bookworm"})
    for folder in ("bin", "home", "tmp", "apt/apt.conf.d", "apt/preferences.d", "apt/sources.list.d"):
        (tmp_path / folder).mkdir(parents=True)
    for tool in filter(None, map(shutil.which, ("apt-get", "dpkg", "dpkg-deb", "tar"))):
        (tmp_path / "bin" / os.path.basename(tool)).symlink_to(tool)
    (tmp_path / "apt/sources.list").write_text(f"deb [trusted=yes] copy:{tmp_path}/mirror bookworm main\n")
    (tmp_path / "apt.conf").write_text(f'Dir::Etc "{tmp_path}/apt"; APT::Architecture "amd64";\n')
    paths = {"PATH": "bin", "HOME": "home", "TMPDIR": "tmp", "APT_CONFIG": "apt.conf"}
    return {name: str(tmp_path / path) for name, path in paths.items()} | {"INFCTL_ETCD_MIRROR": "off"}


def publish(tmp_path, suite, version):
    index = tmp_path / "mirror/dists" / suite / "main/binary-amd64/Packages"
    index.parent.mkdir(parents=True)
    for name, program in (("etcd-server", "etcd"), ("etcd-client", "etcdctl")):
        tree = tmp_path / suite / name
        package = tmp_path / "mirror" / f"{name}_{version}.deb"
        write_etcd(tree / "usr/bin" / program, version)
        (tree / "DEBIAN").mkdir(mode=0o755)
        control = f"Package: {name}\nVersion: {version}\nArchitecture: all\nMaintainer: x\nDescription: x\n"
        (tree / "DEBIAN/control").write_text(control)
        subprocess.run(["dpkg-deb", "--build", tree, package], check=True, capture_output=True)
        digest = hashlib.sha256(package.read_bytes()).hexdigest()
        with index.open("a") as file:
            file.write(f"{control}Filename: {package.name}\nSize: {package.stat().st_size}\nSHA256: {digest}\n\n")


@needs_apt
@pytest.mark.parametrize(("suites", "version"), [({"trixie": "3.5.16"}, (3, 5, 16)), ({}, (3, 4, 23))])
def test_newest_package_is_fetched_once(env, tmp_path, suites, version):
    for suite, offered in {"bookworm": "3.4.23", **suites}.items():
        publish(tmp_path, suite, offered)
    binary = find_etcd(None, env)
    assert binary.version == version and binary.path.with_name("etcdctl").exists()
    assert os.listdir(tmp_path / "home/.cache/infctl") == [f"etcd-3.{version[1]}"]
    shutil.rmtree(tmp_path / "mirror")
    assert find_etcd(None, env) == binary


@needs_apt
def test_old_binary_and_damaged_cache_are_skipped(env, tmp_path):
    publish(tmp_path, "trixie", "3.5.16")
    write_etcd(tmp_path / "bin/etcd", "3.3.25")
    damaged = tmp_path / "home/.cache/infctl/etcd-3.5/usr/bin/etcd"
    write_etcd(damaged, "3.5.16")
    damaged.write_bytes(b"")
    binary = find_etcd(None, env)
    assert (binary.path, binary.version) == (damaged, (3, 5, 16))


@needs_apt
@pytest.mark.parametrize("home", ["", "/dev/null"])
def test_a_user_without_a_home_gets_a_temporary_cache(env, tmp_path, home):
    publish(tmp_path, "trixie", "3.5.16")
    assert find_etcd(None, env | {"HOME": home}).path.is_relative_to(tmp_path / "tmp")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a folder away")
def test_another_users_temporary_cache_is_not_trusted(env, tmp_path):
    write_etcd(tmp_path / "tmp/infctl-cache-0/etcd-3.5/usr/bin/etcd", "3.5.16")
    assert find_etcd(None, env).version == (3, 5, 16)
    os.chown(tmp_path / "tmp/infctl-cache-0", 65534, 65534)
    with pytest.raises(NotFound):
        find_etcd(None, env)


@needs_apt
@pytest.mark.parametrize(
    ("trouble", "cause"), [("no apt", "apt-get: No such file"), ("no mirror", "Failed to fetch"), ("old", "3.3.25")]
)
def test_the_error_names_the_cause_and_what_to_install(env, tmp_path, trouble, cause):
    if trouble == "no apt":
        (tmp_path / "bin/apt-get").unlink()
    if trouble == "old":
        publish(tmp_path, "bookworm", "3.3.25")
    with pytest.raises(NotFound, match=cause) as caught:
        find_etcd(None, env)
    assert caught.value.reason == "EtcdNotFound"
    assert "apt-get install etcd-server" in caught.value.hint and "INFCTL_ETCD" in caught.value.hint
    assert list(tmp_path.glob("home/.cache/infctl/*")) == []


@pytest.fixture
def upstream(env, tmp_path, monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    with serve_mirror(tmp_path / "upstream") as mirror:
        env["INFCTL_ETCD_MIRROR"] = mirror.url
        yield mirror


@pytest.mark.parametrize("find", [find_etcd, find_current_etcd])
def test_the_upstream_release_is_fetched_once(env, upstream, tmp_path, find):
    archive = upstream.publish("3.5.36")
    binary = find(None, env)
    assert binary.version == (3, 5, 36) and binary.path.with_name("etcdutl").exists()
    assert os.listdir(tmp_path / "home/.cache/infctl") == ["etcd-3.5.36"]
    archive.unlink()
    assert find(None, env) == binary


@pytest.mark.parametrize(
    ("on_path", "cluster", "chosen"),
    [
        ("3.4.30", None, "3.5.36"),
        ("3.5.16", None, "3.5.36"),
        ("3.5.40", None, "3.5.40"),
        ("3.6.1", None, "3.5.36"),
        ("3.5.40", (3, 4, 30), "3.4.45"),
        ("3.5.16", (3, 6, 12), "3.6.17"),
        ("3.5.16", (3, 7, 0), "3.7.4"),
    ],
)
def test_a_member_gets_a_current_release_of_its_clusters_minor(env, upstream, tmp_path, on_path, cluster, chosen):
    for version in ("3.4.45", "3.5.36", "3.6.17", "3.7.4"):
        upstream.publish(version)
    write_etcd(tmp_path / "bin/etcd", on_path)
    assert find_current_etcd(cluster, env).version_text == chosen
    assert find_current_etcd(cluster, env | {"INFCTL_ETCD": str(tmp_path / "bin/etcd")}).version_text == on_path


@needs_apt
@pytest.mark.parametrize("cause", ["does not match SHA256SUMS", "does not list", "status 404", "has no etcdctl"])
def test_a_bad_release_is_not_unpacked_and_the_package_is_used(env, upstream, tmp_path, caplog, cause):
    publish(tmp_path, "trixie", "3.5.16")
    env["INFCTL_ETCD_MIRROR"] = upstream.url.replace("//", "//amy:s3cret@")
    archive = upstream.publish("3.5.36", ("etcd",) if "etcdctl" in cause else ("etcd", "etcdctl"))
    if "match" in cause:
        archive.write_bytes(archive.read_bytes() + b"\0")
    elif "list" in cause:
        archive.with_name("SHA256SUMS").write_text("<html>Please log in</html>")
    elif "404" in cause:
        archive.unlink()
    assert find_current_etcd(None, env).version == (3, 5, 16)
    assert cause in caplog.text and "s3cret" not in caplog.text
    assert os.listdir(tmp_path / "home/.cache/infctl") == ["etcd-3.5"]


def test_a_silent_upstream_costs_only_seconds(env, tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("no_proxy", "*")
    monkeypatch.setattr("infctl.adapters.etcd_release._SUMS_SECONDS", 0.2)
    write_etcd(tmp_path / "bin/etcd", "3.5.16")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        env["INFCTL_ETCD_MIRROR"] = f"http://127.0.0.1:{silent.getsockname()[1]}"
        began = time.monotonic()
        assert find_current_etcd(None, env).version == (3, 5, 16)
    assert time.monotonic() - began < 15 and "SHA256SUMS: timed out" in caplog.text


@needs_apt
def test_without_upstream_a_joining_host_takes_the_package_of_its_clusters_minor(env, tmp_path):
    publish(tmp_path, "trixie", "3.5.16")
    publish(tmp_path, "bookworm", "3.4.23")
    assert find_current_etcd((3, 4, 30), env).version == (3, 4, 23)
    with pytest.raises(NotFound, match=r"no etcd 3\.6 was found") as caught:
        find_current_etcd((3, 6, 5), env)
    assert "the cluster runs etcd 3.6" in caught.value.hint
