"""A gateway reachable from other hosts allows anonymous clients only if configured to."""

import json
from pathlib import Path

import jsonschema
import pytest
import yaml

from infctl.config.security.access import Access, check_access
from infctl.domain.errors import ConfigError
from infctl.ports.tls import TlsFiles
from infctl_daemon.gateway.main import main
from tests.support.network.certs import HAVE_OPENSSL, Authority

LOOPBACK = "127.0.0.1"
EVERYWHERE = "0.0.0.0"


def secret(path: Path, text: str, mode: int = 0o600) -> Path:
    path.write_text(text)
    path.chmod(mode)
    return path


@pytest.mark.parametrize("listen", [EVERYWHERE, "10.0.0.1", "::", "gw.rack2"])
def test_public_listener_needs_keys_or_anonymous(tmp_path: Path, listen: str) -> None:
    with pytest.raises(ConfigError, match="would serve anyone") as caught:
        check_access(Access(), listen, LOOPBACK)
    assert "anonymous" in caught.value.hint
    keys = secret(tmp_path / "keys", "keys: []\n")
    for access in (Access(anonymous=True), Access(keys_file=keys)):
        assert check_access(access, listen, LOOPBACK) == access
    for local in (LOOPBACK, "::1", "localhost"):
        check_access(Access(), local, local)


def test_public_admin_listener_needs_token(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="admin listener"):
        check_access(Access(anonymous=True), LOOPBACK, EVERYWHERE)
    check_access(Access(admin_token_file=secret(tmp_path / "t", "0123456789abcdef")), LOOPBACK, EVERYWHERE)
    with pytest.raises(ConfigError, match="can be read by others"):
        check_access(Access(admin_token_file=secret(tmp_path / "u", "0123456789abcdef", 0o644)), LOOPBACK, LOOPBACK)


def test_unusable_keys_file_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"none: no such file"):
        check_access(Access(keys_file=tmp_path / "none"), LOOPBACK, LOOPBACK)
    with pytest.raises(ConfigError, match=r"keys\[0\]\.name"):
        check_access(Access(keys_file=secret(tmp_path / "keys", "keys: [{name: A}]")), LOOPBACK, LOOPBACK)


@pytest.mark.skipif(not HAVE_OPENSSL, reason="openssl is not installed")
def test_check_config_knows_every_setting_of_access(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    authority = Authority(tmp_path / "ca")
    cert = str(authority.issue("gw"))
    file = tmp_path / "gateway.yaml"
    tls = {"cert": cert, "key": cert.replace(".pem", ".key"), "clientCa": str(authority.folder / "ca.pem")}
    document = {"endpoints": ["e:1"], "listen": "0.0.0.0:1", "tls": tls, "connections": {"mostPerAddress": 9}}
    file.write_text(yaml.safe_dump(document))
    assert main(["check-config", str(file)]) == 0, "who has a certificate is known"
    assert "mostPerAddress" in capsys.readouterr().out
    file.write_text(yaml.safe_dump(document | {"tls": {**tls, "clientCa": ""}, "connections": {"headSecond": 3}}))
    assert main(["check-config", str(file), "--admin", "0.0.0.0:2"]) == 2
    assert "connections.headSecond: unknown key (did you mean headSeconds?)" in capsys.readouterr().err
    file.write_text(yaml.safe_dump(document | {"tls": {**tls, "cert": str(file)}}))
    assert main(["check-config", str(file)]) == 2
    assert "TLS for clients" in capsys.readouterr().err


@pytest.mark.skipif(not HAVE_OPENSSL, reason="openssl is not installed")
def test_check_config_finds_bad_certificates(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    authority = Authority(tmp_path / "ca")
    authority.issue("gw", host="DNS:gateway.infctl")
    authority.issue("old", host="DNS:gateway.infctl", expired=True)
    authority.issue("client")
    with pytest.raises(ConfigError, match="admin listener"):
        check_access(Access(admin_tls=TlsFiles(None, *authority.files("gw").paths[1:])), LOOPBACK, EVERYWHERE)
    ca = str(authority.folder / "ca.pem")
    file = tmp_path / "gateway.yaml"

    def check_errors(name: str, **more: str) -> str:
        pair = {"cert": f"{authority.folder}/{name}.pem", "key": f"{authority.folder}/{name}.key"}
        document = {"endpoints": ["e:1"], "peerTls": {**pair, **more}, "admin": "0.0.0.0:1"}
        file.write_text(yaml.safe_dump(document | {"adminTls": {**pair, "clientCa": ca}}))
        assert main(["check-config", str(file)]) == (0 if name == "gw" and more else 2)
        return capsys.readouterr().err

    assert check_errors("gw", ca=ca) == ""
    assert "cert, key and ca are all needed" in check_errors("gw")
    assert "old.pem has expired" in check_errors("old", ca=ca)
    assert "client.pem is for another name or address: gateway.infctl is expected" in check_errors("client", ca=ca)


def test_the_schema_takes_the_example_and_no_unknown_key(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["check-config", "--schema"]) == 0
    schema = json.loads(capsys.readouterr().out)
    jsonschema.Draft202012Validator.check_schema(schema)
    example = yaml.safe_load((Path(__file__).parents[4] / "configs" / "gateway.example.yaml").read_text())
    jsonschema.validate(example, schema)
    with pytest.raises(jsonschema.ValidationError, match="keyFile"):
        jsonschema.validate(example | {"keyFile": "x"}, schema)
