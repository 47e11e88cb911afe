"""Configuration errors are reported together, each with file, line and key; the example files are valid."""

from pathlib import Path

import pytest

from infctl.config.daemons.gateway import GatewayConfig
from infctl.config.daemons.load import load_config
from infctl.config.daemons.node import NodeConfig
from infctl.config.documents.kinds import GroupDocument
from infctl.config.documents.load import load_documents
from infctl.config.validation.yaml_source import parse
from infctl.domain.errors import ConfigError
from infctl.domain.model import Limits

CONFIGS = Path(__file__).parents[3] / "configs"


def lines_of(error: ConfigError) -> list[str]:
    return [line.strip() for line in error.message.splitlines()]


def write(tmp_path: Path, text: str) -> Path:
    path = tmp_path / "node.yaml"
    path.write_text(text)
    return path


def test_all_errors_come_at_once_with_file_line_and_key(tmp_path: Path) -> None:
    path = write(
        tmp_path,
        """\
cluster: default
nod: a
node: BAD_
endpoints: 1
limits:
  stallSeconds: 20
  probeSecond: 3
  detachGraceSeconds: 500
""",
    )
    with pytest.raises(ConfigError) as caught:
        load_config(NodeConfig, path)
    errors = lines_of(caught.value)
    assert errors[0] == "6 problems in the configuration"
    assert errors[1] == f"{path}:2: nod: unknown key (did you mean node?)"
    assert errors[2].startswith(f"{path}:3: node: name 'BAD_' is not a valid name")
    assert errors[3] == f"{path}:4: endpoints: input should be a valid list, not 1"
    assert errors[4] == (
        f"{path}:6: limits.stallSeconds: stallSeconds (20 s) must be shorter than leaseTtlSeconds (10 s)"
    )
    assert errors[5] == f"{path}:7: limits.probeSecond: unknown key (did you mean probeSeconds?)"
    assert errors[6].startswith(f"{path}:8: limits.detachGraceSeconds: detachGraceSeconds (500 s) must not exceed")
    assert caught.value.exit_code == 2


@pytest.mark.parametrize(
    ("limits", "key"),
    [
        ("{probeSeconds: 3}", "limits.probeSeconds"),
        ("{loadsPollSeconds: 2}", "limits.loadsPollSeconds"),
        ("{leaseTtlSeconds: 1}", "limits.stallSeconds"),
        ("{handOverSeconds: 880}", "limits.handOverSeconds"),
        ("{sigtermSeconds: 900}", "limits.sigtermSeconds"),
        ("{requestDeadlineSeconds: -1}", "limits.requestDeadlineSeconds"),
    ],
)
def test_impossible_timers_are_refused(tmp_path: Path, limits: str, key: str) -> None:
    with pytest.raises(ConfigError, match=key):
        load_config(GatewayConfig, write(tmp_path, f"name: gw\nlimits: {limits}\n"))


def test_defaults_fit_together(tmp_path: Path) -> None:
    assert Limits().problems() == []
    assert load_config(NodeConfig, write(tmp_path, "")).limits == Limits()


@pytest.mark.parametrize("written", ["off", '"off"', "false"])
def test_yaml_off_is_accepted(tmp_path: Path, written: str) -> None:
    gpu = load_config(NodeConfig, write(tmp_path, f"gpu: {{watch: {written}, canary: {written}}}\n")).gpu
    assert (gpu.watch, gpu.canary) == ("off", "off")


def test_canary_on_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"gpu\.canary.*'auto' or 'off', not 'on'"):
        load_config(NodeConfig, write(tmp_path, "gpu: {watch: on, canary: on}\n"))


def test_examples_are_right() -> None:
    assert load_config(NodeConfig, CONFIGS / "node.example.yaml").node == "gpu-01"
    assert load_config(GatewayConfig, CONFIGS / "gateway.example.yaml").listen == "0.0.0.0:8080"
    sources = [(p.name, p.read_text()) for p in sorted(CONFIGS.glob("[pg]*.example.yaml")) if "gateway" not in p.name]
    kinds = [located.document.kind for located in load_documents(sources)]
    assert kinds == ["Group", "Pool"]


GROUP = """\
apiVersion: infctl/v1
kind: Group
metadata: {name: a}
spec:
  pool: p
  node: n
  engine: sim
  modelPath: /m
"""


def problems(text: str) -> list[str]:
    with pytest.raises(ConfigError) as caught:
        load_documents([("g.yaml", text)])
    return lines_of(caught.value)


def test_caps_are_optional() -> None:
    (group,) = load_documents([("g.yaml", GROUP)])
    assert (group.document.spec.max_running, group.document.spec.max_queued) == (0, 1024)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("  maxRunning: -1", "g.yaml:10: spec.maxRunning: input should be greater than or equal to 0, not -1"),
        ('  maxRunning: "4"', "spec.maxRunning: input should be a valid integer, not '4'"),
        ("  maxRuning: 4", "g.yaml:10: spec.maxRuning: unknown key (did you mean maxRunning?)"),
        ("  max_running: 4", "spec.max_running: unknown key (did you mean maxRunning?)"),
        ("  engineArgs: ['--api-key=x']", "spec.engineArgs[0]: --api-key is set by infctl: each launch gets a new key"),
        ("  modelPath: relative", "g.yaml:10: spec.modelPath: given twice (first on line 8)"),
        ("  python: bin/python", "spec.python: must be an absolute path on the node, not 'bin/python'"),
        ("  engine: sgl", "spec.engine: given twice"),
        ("  restart: {firstDelaySeconds: 90}", "firstDelaySeconds: firstDelaySeconds (90) must not exceed maxDelay"),
        ("  env: {A: [1]}", "spec.env.A: input should be a valid string (put it in quotes"),
    ],
)
def test_group_error_names_line_and_key(line: str, message: str) -> None:
    assert any(message in error for error in problems(f"{GROUP}  maxQueued: 1\n{line}\n")), problems(
        f"{GROUP}  maxQueued: 1\n{line}\n"
    )


def test_sglang_needs_its_interpreter() -> None:
    text = GROUP.replace("engine: sim", "engine: sglang") + "  maxRunning: 1\n  maxQueued: 1\n"
    assert problems(text) == [
        "g.yaml:4: spec.python: required with engine sglang (the interpreter of SGLang's own environment, or set image)"
    ]


def test_errors_of_all_files_are_reported() -> None:
    good = GROUP + "  maxRunning: 1\n  maxQueued: 1\n"
    with pytest.raises(ConfigError) as caught:
        load_documents(
            [("a.yaml", f"{good}---\nkind: Gruop\n"), ("b.yaml", good), ("c.yaml", "a: [\n"), ("d.yaml", "3")]
        )
    errors = lines_of(caught.value)
    assert "a.yaml:12: kind: unknown kind 'Gruop' (did you mean Group?)" in errors
    assert "b.yaml:3: metadata.name: Group a is given twice (first at a.yaml:1)" in errors
    assert any(line.startswith("c.yaml:") and "not valid YAML" in line for line in errors)
    assert any(line.startswith("d.yaml:1: expected a mapping") for line in errors)


def test_aliases_cannot_blow_up() -> None:
    bomb = "a: &a [x,x,x,x,x,x,x,x,x]\n" + "".join(
        f"{chr(98 + i)}: &{chr(98 + i)} [{','.join('*' + chr(97 + i) for _ in range(9))}]\n" for i in range(8)
    )
    with pytest.raises(ConfigError, match="too many values"):
        parse(bomb, "bomb.yaml")
    with pytest.raises(ConfigError, match="contains itself"):
        parse("a: &a [*a]\n", "loop.yaml")


def test_files_that_cannot_be_read(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="no such file"):
        load_config(NodeConfig, tmp_path / "absent.yaml")
    with pytest.raises(ConfigError, match="is a directory"):
        load_config(NodeConfig, tmp_path)
    (tmp_path / "latin.yaml").write_bytes(b"node: \xff\n")
    with pytest.raises(ConfigError, match="not UTF-8"):
        load_config(NodeConfig, tmp_path / "latin.yaml")


def test_a_group_document_is_whole() -> None:
    documents = load_documents([("g.yaml", GROUP + "  maxRunning: 3\n  maxQueued: 0\n")])
    document = documents[0].document
    assert isinstance(document, GroupDocument)
    assert (document.spec.max_running, document.spec.max_queued, document.spec.tensor_parallel) == (3, 0, 1)
    assert (documents[0].file, documents[0].line) == ("g.yaml", 1)
