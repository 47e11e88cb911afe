"""`infctl config`: listing and switching contexts, and overrides from the environment."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.support.processes.command import Run

FILE = """\
current = "dev"

[contexts.big]
endpoints = ["h1:2379", "h2:2379"]
cluster = "east"

[contexts.dev]
endpoints = ["127.0.0.1:1"]
cluster = "default"
"""


@pytest.fixture
def config(tmp_path: Path) -> Run:
    """`infctl config ...` with two contexts, whose clusters do not exist."""
    home = tmp_path / "c" / "infctl"
    home.mkdir(parents=True)
    (home / "config.toml").write_text(FILE)

    def run(*words: str, stdin: str = "", **env: str) -> subprocess.CompletedProcess[str]:
        clean = {k: v for k, v in os.environ.items() if not k.startswith("INFCTL_")}
        full_env = {**clean, "HOME": str(tmp_path), "XDG_CONFIG_HOME": str(tmp_path / "c"), **env}
        argv = [sys.executable, "-m", "infctl.cli.entry", "config", *words]
        return subprocess.run(argv, capture_output=True, text=True, timeout=30, env=full_env, input=stdin)

    return run


def test_contexts_are_listed(config: Run) -> None:
    assert config("get-contexts").stdout == (
        "CURRENT   NAME   CLUSTER   ENDPOINTS\n"
        "          big    east      h1:2379,h2:2379\n"
        "*         dev    default   127.0.0.1:1\n"
    )
    assert config("get-contexts", "-o", "name").stdout == "big\ndev\n"
    document = json.loads(config("get-contexts", "-o", "json").stdout)
    assert [(c["metadata"]["name"], c["status"]["current"]) for c in document["items"]] == [
        ("big", False),
        ("dev", True),
    ]
    assert yaml.safe_load(config("get-contexts", "-o", "yaml").stdout) == document


def test_use_context(config: Run, tmp_path: Path) -> None:
    assert config("current-context").stdout == "dev\n"
    process = config("use-context", "big")
    assert (process.returncode, process.stderr) == (0, "")
    assert process.stdout == "context big is now current (cluster east at h1:2379,h2:2379)\n"
    assert config("current-context").stdout == "big\n"
    assert (tmp_path / "c" / "infctl" / "config.toml").read_text() == FILE.replace('"dev"', '"big"', 1)
    assert "is already current" in config("use-context", "big").stdout


def test_an_unknown_context_names_the_known_ones(config: Run) -> None:
    process = config("use-context", "bog")
    assert (process.returncode, process.stdout) == (2, "")
    assert "  reason: NoContext\n  hint: known contexts: big, dev\n" in process.stderr
    assert config("current-context", INFCTL_CONTEXT="bog").returncode == 2


def test_environment_overrides_are_reported(config: Run) -> None:
    assert config("current-context", INFCTL_CONTEXT="big").stdout == "big\n"
    assert config("use-context", "dev", INFCTL_CONTEXT="big").stderr == "note: INFCTL_CONTEXT=big overrides the file\n"
    assert config("get-contexts", INFCTL_ENDPOINTS="e:1").stderr == "note: INFCTL_ENDPOINTS=e:1 overrides the file\n"
    assert config("view").stdout.endswith("\n\n# commands use cluster default at 127.0.0.1:1 (context dev)\n")
    output = config("view", INFCTL_ENDPOINTS="e:1", INFCTL_CLUSTER="west").stdout
    assert output.endswith("# commands use cluster west at e:1 (INFCTL_ENDPOINTS)\n")
    assert json.loads(config("view", "-o", "json").stdout)["effective"] == {
        "endpoints": ["127.0.0.1:1"],
        "cluster": "default",
        "origin": "context dev",
        "etcdTls": None,
        "readTokenFile": None,
        "protected": False,
    }


def test_view_prints_the_file(config: Run, tmp_path: Path) -> None:
    path = tmp_path / "c" / "infctl" / "config.toml"
    assert config("view").stdout.startswith(f"# {path}\n{FILE}\n")


def test_missing_config_file(config: Run, tmp_path: Path) -> None:
    elsewhere = str(tmp_path / "nowhere")
    process = config("get-contexts", XDG_CONFIG_HOME=elsewhere)
    assert (process.returncode, process.stdout) == (0, "")
    assert process.stderr == f"no contexts in {elsewhere}/infctl/config.toml; infctl dev up creates one\n"
    assert config("current-context", XDG_CONFIG_HOME=elsewhere).returncode == 5
    assert "no cluster selected" in config("view", XDG_CONFIG_HOME=elsewhere).stdout
    assert json.loads(config("view", "-o", "json", XDG_CONFIG_HOME=elsewhere).stdout)["effective"] is None


def test_invalid_file_reports_the_key(config: Run, tmp_path: Path) -> None:
    (tmp_path / "c" / "infctl" / "config.toml").write_text('current = "x"\n[contexts.a]\nendpoint = []\n')
    process = config("use-context", "a")
    assert (process.returncode, process.stdout) == (2, "")
    assert "contexts.a.endpoint: unknown key" in process.stderr
    assert "current: no context 'x' (known: a)" in process.stderr


def test_versions_in_every_form(infctl: Run) -> None:
    from infctl import __version__

    assert infctl("version").stdout == infctl("--version").stdout == f"infctl {__version__}\n"
    assert infctl("version", "--short").stdout == f"{__version__}\n"
    assert json.loads(infctl("version", "-o", "json").stdout)["version"] == __version__
    assert yaml.safe_load(infctl("version", "-o", "yaml").stdout)["kind"] == "Version"
    process = infctl("version", "-o", "xml")
    assert (process.returncode, process.stdout) == (2, "")
