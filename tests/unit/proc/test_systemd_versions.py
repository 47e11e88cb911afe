"""Units use only what the installed systemd knows, and a systemd that is too old is refused by name."""

import pytest

from infctl_daemon.node import install
from infctl_daemon.proc import systemd_unit
from infctl_daemon.proc.container import SpawnRequest


@pytest.mark.parametrize(("version", "oom_policy"), [(239, False), (243, True)])
async def test_a_unit_has_no_property_from_a_later_version(tmp_path, monkeypatch, version, oom_policy):
    arguments = []

    async def run_command(*argv):
        arguments.extend(argv)
        return 1, "not here"

    monkeypatch.setattr(systemd_unit, "version", lambda: version)
    monkeypatch.setattr(systemd_unit, "run_command", run_command)
    with pytest.raises(systemd_unit.StartFailed, match="not here"):
        await systemd_unit.SystemdDriver(tmp_path).start(SpawnRequest("a-aaaaaaaa", ["true"], {}, tmp_path / "log"))
    assert ("--property=OOMPolicy=kill" in arguments) == oom_policy
    assert not [argument for argument in arguments if "append:" in argument], "it needs 240"


def test_install_names_the_oldest_supported_version(monkeypatch, capsys):
    monkeypatch.setattr(systemd_unit, "version", lambda: 219)
    monkeypatch.setattr(install.os, "geteuid", lambda: 0)
    monkeypatch.setattr(install, "write", lambda *_, **__: pytest.fail("nothing may be written"))
    assert install.main([]) == 2
    assert "systemd 219 is too old: infctl needs 239 or later" in capsys.readouterr().err
