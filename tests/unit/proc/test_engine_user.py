"""A model that the engines' user cannot read is refused by name before the engine starts."""

import os
import tempfile
from pathlib import Path

import pytest

from infctl.domain.errors import StartFailed
from infctl_daemon.proc.engine_user import EngineUser


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change user")
@pytest.mark.parametrize("private", ["config.json", "model.safetensors"])
def test_an_unreadable_model_file_is_named(private):
    nobody = EngineUser("nobody", 65534, 65534, (), Path("/"))
    with tempfile.TemporaryDirectory(dir="/tmp") as name:  # others cannot enter tmp_path
        (model := Path(name)).chmod(0o755)
        for file in (model / "config.json", model / "model.safetensors"):
            file.touch()
            file.chmod(0o644)
        nobody.check_reads_model(model)
        (model / private).chmod(0o600)
        with pytest.raises(StartFailed, match=f"cannot read .*{private}"):
            nobody.check_reads_model(model)
