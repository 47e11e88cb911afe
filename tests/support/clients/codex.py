"""Runs Codex CLI, which `make agents` installs. Start it only in a network namespace with nothing but loopback."""

import os
import shutil
import subprocess
from pathlib import Path

from infctl.config.context import cache_home
from tests.support.needs import need

AGENTS = cache_home() / "agents"
PACKAGES = AGENTS / "node_modules"


def need_agents():
    need("" if (AGENTS / "installed").exists() else "the coding agents are not installed: run `make agents`")


def configure(home, url, model, timeout=None):
    """Point Codex at a gateway. `timeout` replaces the 300 s for which it waits for an event."""
    subprocess.run(["git", "init", "--quiet", home / "project"], check=True, timeout=60)  # it wants a repository
    settings = f'model = "{model}"\nmodel_provider = "infctl"\n'
    settings += f'[model_providers.infctl]\nname = "infctl"\nbase_url = "{url}/v1"\n'
    if timeout:
        settings += f"stream_idle_timeout_ms = {timeout * 1000}\n"
    (home / ".codex").mkdir()
    (home / ".codex" / "config.toml").write_text(settings)


def command(prompt):
    return [PACKAGES / ".bin" / "codex", "exec", "--json", prompt]


def isolate(home):
    """Return the options for an agent's process, which inherits no variable."""
    path = os.pathsep.join([str(Path(shutil.which("node")).parent), os.defpath])
    return {"env": {"HOME": str(home), "PATH": path}, "cwd": home / "project", "stdin": subprocess.DEVNULL}


def list_items(events):
    return [event["item"] for event in events if event["type"] == "item.completed"]
