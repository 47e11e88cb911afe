"""`cluster leave --purge` deletes only what infctl has installed."""

import os

import pytest

from infctl.client.hosts import installation, purge, sglang, units
from infctl.client.local import sglang_install
from infctl.domain.errors import Conflict

OURS = ["opt/0.6.0-1/.complete", "opt/0.6.0-1/bin/infctl", f"opt/sglang-1/{sglang_install._STAMP}"]
OURS += ["opt/sglang-1/bin/python", "sysusers/infctl-noded.conf", "state/engine/.triton/kernel"]
KEPT = ["cache/huggingface/model", "opt/mine/bin/python", "state/snapshots.old-1/ca.key", "sysusers/other.conf"]


@pytest.fixture
def host(tmp_path, monkeypatch):
    paths = {
        installation: {"COPIES": "opt", "COMMAND": "infctl"},
        sglang: {"LINK": "opt/sglang"},
        units: {"UNITS": "units"},
        purge: {"STATE": "state", "CACHE": "cache", "RUN": "run", "SYSUSERS": "sysusers", "FOLDER": "etc"},
    }
    for module, names in paths.items():
        for name, path in names.items():
            monkeypatch.setattr(module, name, tmp_path / path)
    for name in OURS + KEPT:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    return tmp_path


def list_files(host):
    return sorted(str(path.relative_to(host)) for path in host.rglob("*") if path.is_symlink() or path.is_file())


def test_models_backups_and_foreign_programs_stay(host):
    sglang.LINK.symlink_to("sglang-1")
    installation.COMMAND.symlink_to(host / "opt/0.6.0-1/bin/infctl")
    (host / "state/engine/models").symlink_to(host / "cache")
    remaining_paths = [os.path.relpath(path, host) for path in purge.purge()]
    assert remaining_paths == ["cache/huggingface", "state/snapshots.old-1", "opt/mine"]
    assert list_files(host) == KEPT


def test_links_to_foreign_programs_stay(host):
    sglang.LINK.symlink_to("mine")
    installation.COMMAND.symlink_to(host / "opt/mine/bin/python")
    purge.purge()
    assert list_files(host) == sorted([*KEPT, "infctl", "opt/sglang"])


def test_nothing_goes_while_a_service_is_installed(host):
    units.UNITS.mkdir()
    units.path_of(units.NODED).touch()
    with pytest.raises(Conflict, match=r"infctl-noded\.service"):
        purge.purge()
    assert set(OURS) < set(list_files(host))
