"""Precedence of etcd settings: flags, then environment, then file. All TLS files come from one source."""

import argparse
from pathlib import Path

import pytest

from infctl.config.daemons.load import load_config
from infctl.config.daemons.node import NodeConfig
from infctl.config.security.tls_files import VARIABLES
from infctl.domain.errors import ConfigError
from infctl_daemon.runtime import etcd_options
from infctl_daemon.runtime.etcd_options import EtcdTarget, add_etcd_options, find_etcd

FILE = """\
endpoints: ["file:1"]
etcdTls: {ca: /file/ca, cert: /file/cert, key: /file/key, serverName: etcd.example}
"""


@pytest.fixture(autouse=True)
def unchecked(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("INFCTL_ENDPOINTS", *VARIABLES):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(etcd_options, "check_files", lambda files, origin: files)


def resolve(tmp_path: Path, *flags: str, file: str = FILE) -> EtcdTarget:
    parser = argparse.ArgumentParser()
    parser.add_argument("--config")
    add_etcd_options(parser)
    config = tmp_path / "node.yaml"
    config.write_text(file)
    return find_etcd(parser.parse_args([*flags, "--config", str(config)]), load_config(NodeConfig, config))


def tls_values(target: EtcdTarget) -> tuple[str, ...]:
    assert target.tls is not None
    return (str(target.tls.ca), str(target.tls.cert), str(target.tls.key), target.tls.server_name)


def test_the_file_alone(tmp_path: Path) -> None:
    target = resolve(tmp_path)
    assert target.endpoints == ("file:1",)
    assert tls_values(target) == ("/file/ca", "/file/cert", "/file/key", "etcd.example")


def test_the_environment_replaces_all_certificates_of_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("INFCTL_ENDPOINTS", "env:1, env:2")
    monkeypatch.setenv("INFCTL_ETCD_CA", "/env/ca")
    target = resolve(tmp_path)
    assert target.endpoints == ("env:1", "env:2")
    assert tls_values(target) == ("/env/ca", "None", "None", "")


def test_flags_override_environment_and_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("INFCTL_ENDPOINTS", "env:1")
    monkeypatch.setenv("INFCTL_ETCD_CA", "/env/ca")
    target = resolve(tmp_path, "--endpoints", "flag:1", "--etcd-cert", "/flag/cert", "--etcd-key", "/flag/key")
    assert target.endpoints == ("flag:1",)
    assert tls_values(target) == ("None", "/flag/cert", "/flag/key", "")


def test_no_certificates_is_no_tls_and_no_endpoint_is_an_error(tmp_path: Path) -> None:
    assert resolve(tmp_path, file="endpoints: ['a:1']\n") == EtcdTarget(("a:1",))
    with pytest.raises(ConfigError, match="no etcd endpoint") as caught:
        resolve(tmp_path, file="")
    assert "--endpoints, INFCTL_ENDPOINTS" in caught.value.hint


def test_incomplete_key_pair_names_line(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"node\.yaml:2: etcdTls: a certificate needs its key: key is missing"):
        resolve(tmp_path, file="endpoints: ['a:1']\netcdTls: {cert: /c}\n")
    with pytest.raises(ConfigError, match=r"did you mean serverName"):
        resolve(tmp_path, file="etcdTls: {servername: x}\n")
