"""`infctl-noded install` writes units that systemd accepts, and never overwrites an operator's files."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from infctl.config.daemons.gateway import GatewayConfig
from infctl.config.daemons.load import load_config
from infctl.config.daemons.node import NodeConfig
from infctl_daemon.node import install

UNIT = "etc/systemd/system/infctl-noded.service"
BIN = Path(sys.executable).parent

needs_analyze = pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed")


def run(*arguments: str) -> int:
    return install.main(list(arguments))


def test_print_shows_unit_and_configuration_with_our_paths(capsys: pytest.CaptureFixture[str]) -> None:
    assert run("--print") == 0
    out = capsys.readouterr().out
    assert f"ExecStart={BIN}/infctl-noded --config /etc/infctl/node.yaml\n" in out
    files = re.findall(r"^# (/\S+)$", out, re.MULTILINE)
    assert files == [f"/{UNIT}", "/etc/sysusers.d/infctl-noded.conf", "/etc/infctl/node.yaml"]
    assert "\nengineUser: infctl-engine\n" in out
    assert "@" not in re.sub(r"@(clock|cpu|debug|mount|obsolete|raw|reboot|swap)", "", out)


def test_printed_files_equal_written_files(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for flags, name in (([], "noded"), (["--gateway", "--force"], "gateway")):
        arguments = [*flags, "--root", str(tmp_path), "--endpoints", "a:1, b:2", "--cluster", "blue"]
        assert run("--print", *arguments) == 0
        printed = capsys.readouterr().out
        assert run(*arguments) == 0
        for path in re.findall(r"^# (/etc/\S+)$", printed, re.MULTILINE):
            assert (tmp_path / path.lstrip("/")).read_text() in printed
        assert f"systemctl enable --now infctl-{name}" in capsys.readouterr().out
    node = load_config(NodeConfig, tmp_path / "etc/infctl/node.yaml")
    gateway = tmp_path / "etc/infctl/gateway.yaml"
    assert (node.endpoints, node.cluster) == (["a:1", "b:2"], "blue")
    assert load_config(GatewayConfig, gateway).endpoints == ["a:1", "b:2"]


def test_a_unit_changed_by_hand_is_kept_unless_forced(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    root = ("--root", str(tmp_path))
    assert run(*root) == 0
    unit = tmp_path / UNIT
    generated = unit.read_text()
    unit.write_text(generated.replace("RestartSec=2", "RestartSec=9"))
    capsys.readouterr()
    assert run(*root) == 6
    assert "was changed by hand" in (err := capsys.readouterr().err) and "systemctl edit" in err
    assert "RestartSec=9" in unit.read_text()
    assert run(*root, "--force") == 0
    assert unit.read_text() == generated


def test_a_unit_of_an_earlier_version_is_replaced(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    unit = tmp_path / UNIT
    unit.parent.mkdir(parents=True)
    unit.write_text(install.add_digest("[Unit]\nDescription=what an earlier version wrote\n"))
    assert run("--root", str(tmp_path)) == 0
    assert f"replaced  /{UNIT}" in capsys.readouterr().out
    assert "Type=notify" in unit.read_text()
    assert run("--root", str(tmp_path)) == 0
    assert f"unchanged /{UNIT}" in capsys.readouterr().out


def test_existing_config_is_kept_and_folders_writable(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    config = tmp_path / "etc/infctl/node.yaml"
    config.parent.mkdir(parents=True)
    config.write_text("stateDir: '/data/my state'\nendpoints: ['a:1']\n")
    assert run("--root", str(tmp_path), "--force") == 0
    assert config.read_text().startswith("stateDir: '/data/my state'")
    assert 'ReadWritePaths=/tmp /var/tmp /var/lib/infctl "/data/my state"\n' in (tmp_path / UNIT).read_text()
    config.write_text("statedir: /x\n")
    capsys.readouterr()
    assert run("--root", str(tmp_path)) == 2
    assert "did you mean stateDir?" in capsys.readouterr().err


def test_install_needs_root(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    assert run() == 77
    assert "only root may write /etc/systemd/system" in capsys.readouterr().err
    assert run("--print") == 0


def test_a_gateway_that_its_user_cannot_start_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    hidden = tmp_path / "hidden"
    (hidden / "bin").mkdir(parents=True)
    hidden.chmod(0o700)
    monkeypatch.setattr(sys, "executable", str(hidden / "bin" / "python"))
    assert run("--gateway", "--root", str(tmp_path)) == 2
    assert "error: the gateway " in (err := capsys.readouterr().err) and "install infctl where every user" in err
    assert not (tmp_path / "etc").exists()


def test_paths_with_blanks_and_percents_stay_one_word() -> None:
    assert install.quote_path(Path("/a b/50%")) == '"/a b/50%%"'


@needs_analyze
@pytest.mark.parametrize(("words", "most"), [(["--force"], 5.8), (["--gateway", "--force"], 2.0)])
def test_systemd_verifies_unit_and_exposure(words: list[str], most: float, tmp_path: Path) -> None:
    assert run("--root", str(tmp_path), *words) == 0
    unit = str(next((tmp_path / "etc/systemd/system").iterdir()))
    verified = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, timeout=60)
    assert (verified.returncode, verified.stderr) == (0, "")
    argv = ["systemd-analyze", "security", "--offline=yes", "--no-pager", unit]
    analysis = subprocess.run(argv, capture_output=True, text=True, timeout=60)
    score = float(re.search(r"exposure level for .*: ([\d.]+)", analysis.stdout)[1])  # type: ignore[index]
    assert score <= most, analysis.stdout


@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("systemd-sysusers"), reason="needs root and systemd-sysusers")
@pytest.mark.parametrize(
    ("account", "uid"),
    [("", "573"), ("etcd:x:999:999", "573"), ("infctl-engine:x:996:996", "996"), ("x:x:573:573", "")],
)
def test_the_engines_user_has_one_uid_on_new_hosts(tmp_path: Path, account: str, uid: str) -> None:
    assert run("--root", str(tmp_path)) == 0
    (tmp_path / "etc/passwd").write_text(f"{account}::/:/usr/sbin/nologin\n" if account else "")
    subprocess.run(["systemd-sysusers", f"--root={tmp_path}"], check=True, capture_output=True, timeout=30)
    (given,) = re.findall(r"^infctl-engine:x:(\d+)", (tmp_path / "etc/passwd").read_text(), re.MULTILINE)
    assert given == uid if uid else given != "573"
