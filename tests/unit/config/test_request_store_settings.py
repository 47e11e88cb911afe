"""`requestStore` in gateway.yaml."""

import json

import pytest

from infctl.config.daemons.gateway import GatewayConfig
from infctl.config.daemons.load import load_config
from infctl.domain.errors import ConfigError


def load(folder, **settings):
    (folder / "gateway.yaml").write_text(json.dumps({"requestStore": settings}))
    return load_config(GatewayConfig, str(folder / "gateway.yaml")).request_store.load()


def test_url_defaults(tmp_path):
    address, _ = load(tmp_path, url="rediss+sentinel://[::1]:7,b/main")
    assert (address.hosts, address.tls, address.primary) == ((("::1", 7), ("b", 26379)), True, "main")
    address, _ = load(tmp_path, url="valkey://a/2")
    assert (address.hosts, address.tls, address.database) == ((("a", 6379),), False, 2)


@pytest.mark.parametrize(
    "url",
    ["a:1", "valkey://a,b", "valkey://a:x", "valkey://:1", "valkey+sentinel://a", "valkey+cluster://a/1",
     "valkey://user:hunter2@a", "valkey://a?password=hunter2"],
)  # fmt: skip
def test_bad_url_is_refused(tmp_path, url):
    with pytest.raises(ConfigError, match="requestStore") as refusal:
        load(tmp_path, url=url)
    assert "hunter2" not in refusal.value.message


def test_certificate_needs_tls(tmp_path):
    with pytest.raises(ConfigError, match="valkeys"):
        load(tmp_path, url="valkey://a", ca="ca.pem")


@pytest.mark.parametrize("content", [b"a b", b"a b \n", b"a b\r\n", b"\xef\xbb\xbfa b\nmore"])
def test_password_is_the_first_line(tmp_path, content):
    (tmp_path / "password").write_bytes(content)
    _, credentials = load(tmp_path, url="valkey://a", passwordFile=str(tmp_path / "password"))
    assert credentials.read_password() == "a b"


@pytest.mark.parametrize("content", [None, b"\n", b"\xff\xfe"])
def test_unusable_password_file(tmp_path, content):
    if content is not None:
        (tmp_path / "password").write_bytes(content)
    with pytest.raises(ConfigError, match="request store's password"):
        load(tmp_path, url="valkey://a", passwordFile=str(tmp_path / "password"))
