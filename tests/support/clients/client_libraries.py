"""Runs other people's client libraries, which `make clients` installs, through the death of a worker."""

import asyncio
import json
import os
import shutil
from pathlib import Path
from subprocess import PIPE

import httpx

from infctl.config.context import cache_home
from tests.support.clients.stream_client import until
from tests.support.needs import need

HOME = cache_home() / "clients"
PROGRAMS = Path(__file__).with_name("programs")
PYTHON = HOME / "python" / "bin" / "python"
COMMANDS = (
    (PYTHON, PROGRAMS / "python_clients.py"),
    ("node", PROGRAMS / "node_client.cjs"),
)
# The libraries get no other variable, so no key, proxy or tracing setting, and they download nothing.
ENV = {
    "PATH": os.environ["PATH"],
    "NODE_PATH": str(HOME / "node" / "node_modules"),
    "HF_HUB_OFFLINE": "1",
    "LANGSMITH_TRACING": "false",
    "LITELLM_MODE": "PRODUCTION",  # reads no .env file
    "LITELLM_LOCAL_MODEL_COST_MAP": "True",
    "LITELLM_LOCAL_ANTHROPIC_BETA_HEADERS": "True",
}
TOOL = {"name": "look", "parameters": {"type": "object", "properties": {"where": {"type": "string"}}}}


def need_clients():
    """Skip the test if the libraries are not installed. In CI, fail it."""
    installed = (HOME / "python" / "requirements.txt").exists() and (HOME / "node" / "node_modules").exists()
    need("" if installed and shutil.which("node") else "the client libraries are not installed: run `make clients`")


async def through_a_kill(job, *, admin, group, kill, after):
    """Start all requests of `job` on `group`, call `kill` once each has `after` tokens, and return their outcomes."""
    line = json.dumps({**job, "tool": TOOL, "headers": {"x-infctl-group": group}}).encode() + b"\n"
    programs = []
    try:
        for command in COMMANDS:
            programs.append(await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE, env=ENV))
            programs[-1].stdin.write(line)
        count = sum([int(await program.stdout.readline()) for program in programs])
        outputs = asyncio.gather(*(program.communicate(b"go\n") for program in programs))
        async with httpx.AsyncClient(trust_env=False, timeout=60) as http:

            async def under_way():
                streams = (await http.get(f"{admin}/v1/streams")).json().values()
                running = [stream for stream in streams if stream["group"] == group and stream["committed"] >= after]
                return len(running) == count or outputs.done()

            await until(under_way, 120, f"{count} streams have {after} tokens", every=0.1)
        assert not outputs.done(), f"not all were running at once: {outputs.result()}"
        kill()
        return {name: outcome for out, _ in await outputs for name, outcome in json.loads(out).items()}
    finally:
        for program in programs:
            if program.returncode is None:
                program.kill()
                await program.wait()
