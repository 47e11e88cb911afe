"""`infctl-gateway check-config` refuses files with which the service would not serve."""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from infctl_daemon.gateway.main import main
from tests.support.network.certs import HAVE_OPENSSL, Authority

pytestmark = pytest.mark.skipif(not HAVE_OPENSSL, reason="needs openssl")


@pytest.fixture
def folder(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A folder that every user can enter, with a `systemctl` whose gateway runs as nobody."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        folder.chmod(0o755)
        command = f"{{ path=/bin/infctl-gateway ; argv[]=/bin/infctl-gateway --config {folder}/gateway.yaml ; pid=0 }}"
        (folder / "systemctl").write_text(f"#!/bin/sh\necho 'ExecStart={command}\nUser=nobody\nGroup='\n")
        (folder / "systemctl").chmod(0o755)
        monkeypatch.setenv("PATH", f"{folder}:{os.environ['PATH']}")
        yield folder


def write_config(path: Path, cert: Path, key: Path) -> str:
    path.write_text(f"endpoints: ['127.0.0.1:1']\ntls: {{cert: {cert}, key: {key}}}\n")
    for file in (path, cert, key):
        file.chmod(0o644)
    return str(path)


def test_an_expired_certificate_and_another_key_are_refused(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    company = Authority(folder)
    good, old = company.issue("good"), company.issue("old", expired=True)
    assert main(["check-config", write_config(folder / "draft.yaml", old, folder / "old.key")]) == 2
    assert f"tls.cert: {old} expired at 2020-01-02 00:00 UTC" in capsys.readouterr().err
    assert main(["check-config", write_config(folder / "draft.yaml", good, folder / "old.key")]) == 2
    assert "the key must match" in capsys.readouterr().err


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_is_told_what_the_services_user_cannot_read(folder: Path) -> None:
    def check(file: str) -> tuple[int, str]:
        argv = [sys.executable, "-m", "infctl_daemon.gateway.main", "check-config", file]
        process = subprocess.run(argv, capture_output=True, text=True, timeout=120)
        return process.returncode, process.stderr

    cert, key = Authority(folder).issue("llm"), folder / "llm.key"
    config, draft = (write_config(folder / name, cert, key) for name in ("gateway.yaml", "draft.yaml"))
    for file in (key, config, draft):
        os.chmod(file, 0o600)
    code, err = check(config)
    assert code == 2 and f"runs as nobody, which cannot read {key} (tls.key: Permission denied)" in err
    assert f"cannot load {config}: Permission denied" in err
    shutil.chown(key, "nobody")
    assert check(draft) == (0, "")
