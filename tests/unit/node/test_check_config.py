"""`check-config` of both daemons reports all problems at once, and the source of every effective value."""

from collections.abc import Callable
from pathlib import Path

import pytest

from infctl.config.security.tls_files import VARIABLES
from infctl_daemon.gateway.main import main as gateway
from infctl_daemon.node.main import main as noded
from tests.support.network.certs import HAVE_OPENSSL, Authority

Main = Callable[[list[str]], int]


@pytest.fixture(autouse=True)
def plain_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("INFCTL_ENDPOINTS", *VARIABLES):
        monkeypatch.delenv(name, raising=False)


def write(folder: Path, text: str) -> str:
    path = folder / "x.yaml"
    path.write_text(text)
    return str(path)


def parse_rows(text: str) -> dict[str, tuple[str, str]]:
    return {key: (value, origin) for key, value, origin in (line.split(None, 2) for line in text.splitlines())}


def test_values_show_origin(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    file = write(tmp_path, "endpoints: ['f:1']\ncluster: blue\nnode: n1\nlimits:\n  stallSeconds: 3\n")
    monkeypatch.setenv("INFCTL_ENDPOINTS", "e:1,e:2")
    assert noded(["check-config", file, "--node", "n2", "--log-level", "debug"]) == 0
    values = parse_rows(capsys.readouterr().out)
    assert values["cluster"] == ("blue", f"{file}:2")
    assert values["node"] == ("n2", "--node")
    assert values["endpoints"] == ("e:1,e:2", "INFCTL_ENDPOINTS")
    assert values["limits.stallSeconds"] == ("3", f"{file}:5")
    assert values["limits.leaseTtlSeconds"] == ("10", "default")
    assert values["logLevel"] == ("debug", "--log-level")
    assert values["etcdTls.ca"] == ("-", "default")
    assert "kind" not in values and "apiVersion" not in values


@pytest.mark.skipif(not HAVE_OPENSSL, reason="openssl is not installed")
def test_certificates_have_one_source(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = write(tmp_path, "endpoints: ['f:1']\netcdTls: {ca: /nowhere/ca.pem, serverName: etcd}\n")
    assert noded(["check-config", file]) == 2
    assert "TLS for etcd" in (err := capsys.readouterr().err) and "/nowhere/ca.pem" in err
    ca = str(Authority(tmp_path / "ca").folder / "ca.pem")
    assert noded(["check-config", file, "--etcd-ca", ca]) == 0
    values = parse_rows(capsys.readouterr().out)
    assert values["etcdTls.ca"] == (ca, "--etcd-*")
    assert values["etcdTls.serverName"] == ("-", "--etcd-*")


def test_all_problems_are_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = write(tmp_path, "endpoints: ['f:1']\nstatedir: /x\nlimits: {stallSeconds: 20, probeSeconds: x}\n")
    assert noded(["check-config", file, "--cluster", "B d", "--etcd-key", "/k"]) == 2
    captured = capsys.readouterr()
    assert captured.out == ""
    lines = [line.strip() for line in captured.err.splitlines()]
    assert lines[0] == "error: 5 problems in the configuration"
    assert lines[1] == f"{file}:2: statedir: unknown key (did you mean stateDir?)"
    assert any("probeSeconds" in line for line in lines)
    assert any("stallSeconds (20 s) must be shorter than leaseTtlSeconds" in line for line in lines)
    assert any("cluster 'B d' is not a valid name" in line for line in lines)
    assert any("a key needs its certificate" in line for line in lines)
    assert not any("endpoint" in line for line in lines)


@pytest.mark.parametrize("main", [noded, gateway])
def test_missing_file_and_missing_endpoint(main: Main, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["check-config", str(tmp_path / "none.yaml")]) == 2
    assert "none.yaml: no such file" in (err := capsys.readouterr().err) and "endpoint" not in err
    assert main(["check-config", write(tmp_path, "cluster: c\n")]) == 2
    assert "1 problem in" in (err := capsys.readouterr().err) and "no etcd endpoint is configured" in err
    assert main(["check-config", write(tmp_path, "a: [\n")]) == 2
    assert "not valid YAML" in capsys.readouterr().err


def test_the_gateways_flags_are_checked_too(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = write(tmp_path, "endpoints: ['f:1']\nlisten: '0.0.0.0:9000'\n")
    arguments = ["check-config", "--config", file]
    assert gateway([*arguments, "--admin", "nowhere", "--snapshot-max-age", "-1"]) == 2
    err = capsys.readouterr().err
    assert "--admin: 'nowhere' is not HOST:PORT" in err and "--snapshot-max-age: expected 0 or more seconds" in err
    assert gateway([*arguments, "--admin", ":0", "--anonymous"]) == 0
    values = parse_rows(capsys.readouterr().out)
    assert values["listen"] == ("0.0.0.0:9000", f"{file}:2")
    assert values["admin"] == (":0", "--admin")


def test_trace_settings_show_origin(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    file = write(tmp_path, "endpoints: ['f:1']\ntraces: {endpoint: 'http://file:1', ratio: 0.5}\n")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", "http://env:1")
    assert gateway(["check-config", file]) == 0
    values = parse_rows(capsys.readouterr().out)
    assert values["traces.endpoint"] == ("http://env:1", "OTEL_EXPORTER_OTLP_ENDPOINT")
    assert values["traces.ratio"] == ("0.5", f"{file}:2")
    assert gateway(["check-config", file, "--traces-endpoint", "c:1", "--traces-ratio", "7"]) == 2
    assert "--traces-ratio: expected a number from 0 to 1, got 7" in capsys.readouterr().err
