"""The modules that a daemon imports at start-up; no config file and an empty one give the same settings."""

import os
import ssl
import subprocess
import sys
from pathlib import Path

import pytest

from infctl_daemon.node.options import find_settings, read_arguments
from infctl_daemon.runtime.memory import skip_ca_bundle

NEVER_IMPORTED = {"rich", "typer", "textual", "httpx", "torch", "opentelemetry", "requests"}
"""Modules that no daemon uses, or only one that was asked for traces."""


def list_imports(module: str) -> set[str]:
    code = f"import sys, {module}; print(*sys.modules)"
    process = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    return set(process.stdout.split())


def test_noded_imports_no_pydantic_or_gpu_watch() -> None:
    modules = list_imports("infctl_daemon.node.main")
    assert modules & {*NEVER_IMPORTED, "pydantic", "tokenizers", "infctl_daemon.node.gpu.watch"} == set()


def test_gateway_imports_no_pydantic() -> None:
    modules = list_imports("infctl_daemon.gateway.main")
    assert modules & {*NEVER_IMPORTED, "pydantic", "yaml", "psutil"} == set()


@pytest.mark.parametrize(
    ("module", "not_needed"),
    [
        ("infctl_daemon.node.check_config", {"infctl.config.documents.kinds", "infctl.config.daemons.gateway"}),
        ("infctl_daemon.gateway.check_config", {"infctl.config.documents.kinds", "infctl.config.daemons.node"}),
        ("infctl.config.documents.load", {"infctl.config.daemons.gateway", "infctl.config.daemons.node"}),
    ],
)
def test_config_schemas_load_separately(module: str, not_needed: set[str]) -> None:
    assert list_imports(module) & not_needed == set()


@pytest.mark.parametrize("given", [None, "/given.pem"])
def test_no_authorities_skips_ca_bundle(monkeypatch: pytest.MonkeyPatch, given: str | None) -> None:
    monkeypatch.delenv("SSL_CERT_FILE", raising=False)
    if given:
        monkeypatch.setenv("SSL_CERT_FILE", given)
    with skip_ca_bundle():
        assert ssl.create_default_context().cert_store_stats()["x509"] == 0
    assert os.environ.get("SSL_CERT_FILE") == given


def test_no_config_equals_empty_config(tmp_path: Path) -> None:
    file = tmp_path / "node.yaml"
    file.write_text("kind: NodeConfig\n")
    flags = ["--endpoints", "127.0.0.1:1"]
    assert find_settings(read_arguments(flags)) == find_settings(read_arguments([*flags, "--config", str(file)]))
    more_flags = [
        *flags,
        "--read-api",
        "127.0.0.1:9",
        "--address",
        "127.0.0.9",
        "--stop-groups-on-exit",
        "--node",
        "n9",
    ]
    assert find_settings(read_arguments(more_flags)) == find_settings(
        read_arguments([*more_flags, "--config", str(file)])
    )
