"""In every YAML file a value means what its author meant, or is refused with file and line."""

import pytest

from infctl.client.ops.specs import to_specs
from infctl.config.daemons.gateway import GatewayConfig
from infctl.config.daemons.load import load_config
from infctl.config.daemons.node import NodeConfig
from infctl.config.documents.load import load_documents
from infctl.config.security.api_keys import read_keys
from infctl.config.validation.yaml_source import parse, read_file
from infctl.domain.errors import ConfigError

HEAD = """\
apiVersion: infctl/v1
kind: Group
metadata: {name: 007}
spec:
  <<: {pool: 1.10, node: no, engine: sim, modelPath: /m, maxRunning: 4, maxQueued: 8}
"""
WORDS = ["0.70", "010", "1_000", "1e3", "1.10", "no", "On", "true", ".inf", ".nan", "12:30", "2026-01-31", "0x1F", "="]
BOMB = "a0: &a0 [x, x]\n" + "".join(f"a{n + 1}: &a{n + 1} [*a{n}, *a{n}]\n" for n in range(28))
MERGE_BOMB = "a0: &a0 {x: 1}\n" + "".join(f"a{n + 1}: &a{n + 1} {{<<: [*a{n}, *a{n}]}}\n" for n in range(28))


def group(line):
    (spec,) = to_specs(load_documents([("g.yaml", f"{HEAD}  {line}\n")]))
    return spec


def test_text_is_taken_as_typed():
    spec = group(f'engineArgs: [{", ".join(WORDS)}]\n  env: {{A: 1, NO: off, B: "\\ud83d\\ude00"}}\n  revision: 1.10')
    assert (spec.name, spec.pool, spec.node, spec.revision) == ("007", "1.10", "no", "1.10")
    assert (spec.engine_args, spec.env) == (WORDS, {"A": "1", "NO": "off", "B": "😀"})


@pytest.mark.parametrize(("typed", "meant"), [("010", 10), ("08", 8), ("1_000", 1000), ("1e3", 1000), ("0x10", 16)])
def test_numbers(typed, meant):
    spec = group(f"maxRunning: {typed}\n  health: {{hangSeconds: {typed}, warmup: off}}\n  drain:")
    assert (spec.max_running, spec.health.hang, spec.health.warmup) == (meant, meant, False)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        *((f"drain: {{deadlineSeconds: {x}}}", "a finite number") for x in (".inf", ".nan", "1e999", "12:30", "15m")),
        ("drain: {deadlineSeconds: !!float inf}", "a finite number"),
        ("maxRunning: 1.000", "valid integer, not 1.000"),
        ("maxRunning: yes", "valid integer, not yes"),
        ("maxRunning: " + "9" * 5000, "valid integer"),
        ("deterministic: !!bool maybe", "!!bool"),
        ("env: {A: 1, A: 2}", "given twice"),
        ("env: {A: }", "has no value"),
        ("revision: {{ template }}", "a key must be text"),
        ('revision: "\\ud83d"', "unreadable value"),
        ('revision: "\\UFFFFFFFF"', "not valid YAML"),
        ("revision: a\x00", "U+0000"),
        ("engineArgs: &a [*a]", "contains itself"),
        ("engineArgs: " + "[" * 40 + "]" * 40, "32 levels"),
        ("engineArgs: " + "[" * 600 + "]" * 600, "32 levels"),
    ],
    ids=lambda value: ascii(value[:30]),
)
def test_refusals_name_file_and_line(line, message):
    with pytest.raises(ConfigError) as caught:
        group(line)
    assert "g.yaml:6" in caught.value.message and message in caught.value.message
    assert len(caught.value.message) < 500


@pytest.mark.parametrize(
    ("text", "limit"),
    [
        (BOMB, "50,000"),
        (MERGE_BOMB, "50,000"),
        (f"a: &a {'x' * 5000}\nb: [{'*a,' * 5000}]", "16 MiB"),
        (f"{HEAD}  engineArgs: [&a {'x' * 5000}, {'*a,' * 440}]", "the limit is 1 MiB"),
    ],
    ids=["aliases", "merges", "long aliases", "large spec"],
)
def test_what_is_too_large_is_refused_with_the_limit(text, limit):
    with pytest.raises(ConfigError, match=rf"g\.yaml:\d+.*{limit}"):
        load_documents([("g.yaml", text)])


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_configurations_follow_the_same_rules(tmp_path, encoding):
    file = tmp_path / "config.yaml"
    file.write_text("node: 01\r\nlabels: {rack: 07, spot: yes}\r\ngpu: {watch: no}\r\nlimits:\r\n", encoding=encoding)
    node = load_config(NodeConfig, file)
    assert (node.node, node.labels, node.gpu.watch) == ("01", {"rack": "07", "spot": "yes"}, "off")
    file.write_text("journal: {mode: off, quotaBytes: 8e9}\n", encoding=encoding)
    journal = load_config(GatewayConfig, file).journal
    assert (journal.mode, journal.quota_bytes) == ("off", 8_000_000_000)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_joined_files_may_each_have_a_byte_order_mark(tmp_path, encoding):
    file = tmp_path / "joined.yaml"
    file.write_bytes("a: 1\r\n---\r\n".encode(encoding) + "# second\r\nb: 2\r\n".encode(encoding))
    assert [document.data for document in parse(read_file(file), file.name)] == [{"a": 1}, {"b": 2}]


def test_keys_follow_the_same_rules():
    (key,) = read_keys("keys: [{name: 2024, models: [3.10], expires: 2027-01-31}]", "keys.yaml")
    assert (key.name, key.limits.models) == ("2024", {"3.10"})
    with pytest.raises(ConfigError, match=r"keys\.yaml:3"):  # an empty list would allow every model
        read_keys("keys:\n- name: a\n  models:\n", "keys.yaml")
