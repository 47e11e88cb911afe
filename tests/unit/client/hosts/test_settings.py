"""What `infctl cluster config` accepts, what it shows, and how a daemon reads the result."""

import pytest

from infctl.cli.commands.cluster_config import parse_setting
from infctl.client.hosts.settings_edit import describe_changes, edit, format_value, list_values
from infctl.config.daemons.effective import of_part
from infctl.config.daemons.gateway import GatewayConfig
from infctl.config.daemons.load import examine, load_config
from infctl.domain.errors import ConfigError, InfctlError
from infctl.store.records.access import HostReport, Identity
from infctl.store.records.settings import Settings
from infctl.view.doctor.settings_checks import check_settings
from tests.support.network.certs import Authority

FIRST = Settings(id="first", gateway_names=[], certificate_seconds=90 * 86400.0, snapshot_seconds=12 * 3600.0)


def change(settings, *assignments):
    pairs = (assignment.split("=", 1) for assignment in assignments)
    return edit(settings, {key: parse_setting(key, text) for key, text in pairs})


@pytest.mark.parametrize(
    ("key", "text", "value"),
    [
        ("gateway.workers", "4", 4),
        ("gateway.defaultModel", "3.10", "3.10"),
        ("gateway.defaultModel", "@org/a: b # c", "@org/a: b # c"),
        ("gateway.journal.mode", "off", "off"),
        ("gateway.anonymous", "false", False),
        ("gateway.corsOrigins", "*", ["*"]),
        ("gateway.mediaUrlHosts", "a.example, b.example", ["a.example", "b.example"]),
        ("gateway.mediaUrlHosts", "[]", []),
        ("gateway.maxBodyBytes", "1e6", 1_000_000),
        ("node.limits.stallSeconds", "2.5", 2.5),
        ("gatewayNames", "LLM.example.com,10.0.0.9", ["llm.example.com", "10.0.0.9"]),
        ("snapshotInterval", "90m", 5400),
    ],
)
def test_a_value_is_read_as_its_key_needs_it(key, text, value):
    assert parse_setting(key, text) == value
    assert parse_setting(key, format_value(key, value)) == value
    assert list_values(change(FIRST, f"{key}={text}"))[key] == value


@pytest.mark.parametrize(
    ("key", "text", "message"),
    [
        ("workers", "4", "use gateway.KEY"),
        ("gateway.worker", "4", "did you mean workers"),
        ("gateway.tls", "x", "such as gateway.tls.cert"),
        ("gateway.listen", "0.0.0.0:443", "belongs to each host"),
        ("node.stopGroupsOnExit", "true", "belongs to each host"),
        ("gateway.workers", "", "has no value"),
        ("gateway.tls.key", "@/no/such/file", "no such file"),
        ("node.hub.tokenFile", "hf_secret", "write @FILE"),
        ("gateway.requestStore.url", "valkey://:hf_secret@host", "takes no credentials"),
        ("certificateLifetime", "5s", "at least a minute"),
    ],
)
def test_a_mistake_is_explained_without_a_secret(key, text, message):
    with pytest.raises(InfctlError) as caught:
        parse_setting(key, text)
    error_text = f"{caught.value.message} {caught.value.hint}"
    assert message in error_text and "hf_secret" not in error_text


def test_a_file_is_stored_and_never_shown(tmp_path):
    (tmp_path / "token").write_bytes(b"\xef\xbb\xbffirst-secret\r\n")
    first = change(FIRST, f"node.hub.tokenFile=@{tmp_path}/token")
    assert first.of("node").files == {"hub.tokenFile": "first-secret\n"}
    assert change(first, f"node.hub.tokenFile=@{tmp_path}/token") is first
    (tmp_path / "token").write_text("second-secret")
    second = change(first, f"node.hub.tokenFile=@{tmp_path}/token")
    assert describe_changes(first, second) == ["node.hub.tokenFile: (file) -> (file)"]
    assert edit(second, {"node.hub.tokenFile": None}).of("node").files == {}


def test_a_certificate_must_be_for_one_of_the_names(tmp_path):
    assignment = f"gateway.tls.cert=@{Authority(tmp_path).issue('llm', host='DNS:*.example.com')}"
    settings = change(FIRST, assignment, "gatewayNames=10.0.0.9,llm.example.com")
    with pytest.raises(InfctlError, match=r"not for a\.b\.example\.com"):
        change(settings, "gatewayNames=a.b.example.com")


def test_a_change_for_the_gateways_leaves_the_nodes_alone():
    first = change(FIRST, "node.logLevel=debug")
    assert change(first, "gateway.workers=2").of("node") == first.of("node")


def test_the_overlay_overrides_single_keys_and_names_its_lines(tmp_path):
    own, overlay = tmp_path / "gateway.yaml", tmp_path / "gateway.cluster.yaml"
    own.write_text("defaultModel: 3.10\nadmission: {maxStreams: 5, queueSeconds: 7}\njournal:\n")
    overlay.write_text("defaultModel: llama\nadmission: {maxStreams: 6}\njournal: {mode: sync}\n")
    config, document, _ = examine(GatewayConfig, own)
    values = {value.key: (value.value, value.origin) for value in of_part(config, document)}
    assert values["defaultModel"] == ("llama", f"{overlay}:1")
    assert values["admission.maxStreams"] == (6, f"{overlay}:2")
    assert values["admission.queueSeconds"] == (7, f"{own}:2")
    assert config.journal.mode == "sync"
    overlay.write_text("\nworkers: 0\n")
    with pytest.raises(ConfigError, match=f"{overlay}:2: workers"):
        load_config(GatewayConfig, own)


def test_doctor_compares_gateways_only_among_control_hosts():
    def host(name, kind, settings):
        return Identity(name=name, kind=kind, digest="", report=HostReport(settings=settings))

    hosts = [host("a", "control", {"gateway.workers": "2"}), host("w", "worker", {}), host("old", "control", None)]
    assert not list(check_settings(hosts))
    (check,) = check_settings([*hosts, host("b", "control", {})])
    assert check.message == "gateway.workers is 2 on a; the default on b"
