"""Codex CLI and opencode complete a tool round trip although the scheduler dies in the middle of the call.

The agents run only in a network namespace that has nothing but loopback, and inherit no variable. Their only settings
point them at the gateway. The engines are real; their output is dictated, in the formats qwen3 and qwen3_coder.
"""

import json
import platform
import secrets
import shutil
import subprocess
from pathlib import Path

import pytest
from tokenizers import Tokenizer

from tests.support.clients import codex
from tests.support.clusters.serve import Home, serving
from tests.support.engines.real_engine import SGLANG_MODEL, fast_python, need_sglang
from tests.support.engines.sglang_site.scripted_turns import KILL, SCRIPT, TURN
from tests.support.network import netns

pytestmark = [pytest.mark.faults, pytest.mark.sglang, pytest.mark.long, pytest.mark.timeout(1500)]

CONTEXT = 65536  # opencode asks for 32,000 output tokens
QUESTION = "What does the note say?"
COMMAND = "cat the-note-that-the-user-left.txt"
ANSWER = "I have read the note."
# It leaves out the agents' instructions and tool descriptions, which are slow to prefill on a CPU.
TEMPLATE = (
    "{% for tool in tools or [] %}[tool {{ tool.function.name }}]{% endfor %}"
    "{% for message in messages if message.role in ('user', 'tool') %}"
    "<|{{ message.role }}|>{{ message.content }}<|end|>"
    "{% endfor %}" + TURN
)


def write_model(folder):
    """Copy the tiny model, with a longer context, Qwen's markers as tokens and a template that shows tools."""
    shutil.copytree(SGLANG_MODEL, folder, ignore=shutil.ignore_patterns("*.safetensors"))
    tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    tokenizer.add_tokens(["<think>", "</think>", "<tool_call>", "</tool_call>"])
    tokenizer.save(str(folder / "tokenizer.json"))
    changes = {
        "config.json": {"max_position_embeddings": CONTEXT, "vocab_size": tokenizer.get_vocab_size()},
        "tokenizer_config.json": {"model_max_length": CONTEXT, "chat_template": TEMPLATE},
    }
    for name, fields in changes.items():
        (folder / name).write_text(json.dumps(json.loads((folder / name).read_text()) | fields))
    return folder


@pytest.fixture(scope="module")
def namespace():
    with netns.loopback_only() as name:
        yield name


@pytest.fixture(scope="module")
def cluster(namespace, tmp_path_factory):
    need_sglang()
    codex.need_agents()
    folder = tmp_path_factory.mktemp("agents")
    script = folder / "script.json"
    script.write_text("{}")
    home = Home(folder, **{SCRIPT: str(script)})
    home.launcher = (shutil.which("nsenter"), f"--net={netns.NAMES / namespace}")
    flags = f"""--replicas 2 --device cpu --dtype float32 --load-format dummy --max-total-tokens {CONTEXT}
        --served-model-name tiny --reasoning-parser qwen3 --tool-call-parser qwen3_coder --disable-overlap-schedule"""
    python = fast_python(folder / "sglang", fork=True)
    with serving(home, str(write_model(folder / "model")), "--python", str(python), *flags.split()):
        yield home


def run_isolated(cluster, folder, *argv):
    """Run a program in the cluster's namespace, with `folder` as its home, and return its lines of JSON."""
    links = subprocess.check_output([*cluster.launcher, "ip", "-json", "link", "show", "up"], timeout=60)
    assert [link["ifname"] for link in json.loads(links) if link] == ["lo"]
    process = subprocess.run(
        [*cluster.launcher, *argv],
        **codex.isolate(folder),
        capture_output=True,
        text=True,
        timeout=400,
    )
    print(process.stdout, process.stderr)
    assert process.returncode == 0
    return [json.loads(line) for line in process.stdout.splitlines()]


def run_codex(cluster, folder):
    """Return the commands that Codex ran, and its last message."""
    codex.configure(folder, cluster.url, cluster.model)
    items = codex.list_items(run_isolated(cluster, folder, *codex.command(QUESTION)))
    commands = [item["command"] for item in items if item["type"] == "command_execution"]
    return commands, items[-1]["text"]


def run_opencode(cluster, folder):
    """Return the commands that opencode ran, and its last message."""
    provider = {
        "npm": "@ai-sdk/openai-compatible",
        "options": {"baseURL": f"{cluster.url}/v1"},
        "models": {cluster.model: {}},
    }
    settings = {"model": f"infctl/{cluster.model}", "provider": {"infctl": provider}}
    (folder / "project" / "opencode.json").write_text(json.dumps(settings))
    architecture = "arm64" if platform.machine() == "aarch64" else "x64"
    program = codex.PACKAGES / f"opencode-linux-{architecture}" / "bin" / "opencode"
    events = run_isolated(cluster, folder, program, "run", "--format", "json", QUESTION)
    commands = [event["part"]["state"]["input"]["command"] for event in events if event["type"] == "tool_use"]
    texts = [event["part"]["text"] for event in events if event["type"] == "text"]
    return commands, texts[-1]


def after_reasoning(text):
    return f"<think>\nThe user has a question.\n</think>\n\n{text}"


def tool_call(tool, parameter, value):
    return f"<tool_call>\n<function={tool}>\n<parameter={parameter}>\n{value}\n</parameter>\n</function>\n</tool_call>"


def read_streams(cluster):
    items = json.loads(cluster.infctl("streams", "ls", "--state", "all", "-o", "json"))["items"]
    return {item["metadata"]["name"]: item["status"] for item in items}


@pytest.mark.parametrize(
    ("run_agent", "tool", "parameter"),
    [(run_codex, "exec_command", "cmd"), (run_opencode, "bash", "command")],
    ids=["codex", "opencode"],
)
def test_tool_round_trip_survives_a_killed_scheduler(cluster, tmp_path, run_agent, tool, parameter):
    cluster.wait_ready()
    subprocess.run(["git", "init", "--quiet", tmp_path / "project"], check=True, timeout=60)  # Codex wants a repository
    note = secrets.token_hex(8)
    (tmp_path / "project" / COMMAND.split()[1]).write_text(note)
    turns = {
        note: after_reasoning(ANSWER),  # only the command's output puts this cue into a prompt
        "<|tool|>": after_reasoning("The command failed."),
        f"[tool {tool}]": after_reasoning(tool_call(tool, parameter, COMMAND.replace("user", KILL + "user"))),
        QUESTION: after_reasoning("A title"),
    }
    script = Path(cluster.env[SCRIPT])
    script.write_text(json.dumps(turns))
    earlier_streams = read_streams(cluster)

    commands, message = run_agent(cluster, tmp_path)

    assert KILL not in script.read_text(), "no scheduler died"
    assert len(commands) == 1 and COMMAND in commands[0]
    assert message.strip() == ANSWER
    # The agents retry a failed request, which would hide a stream that did not survive.
    streams = [status for name, status in read_streams(cluster).items() if name not in earlier_streams]
    assert {status["phase"].lower() for status in streams} == {"completed"}, streams
    assert any(status["migrations"] for status in streams), streams


def test_parity_drill_compares_reasoning_and_calls(cluster):
    """It shares this cluster because no small model reasons and calls tools by itself."""
    cluster.wait_ready()
    turns = {
        "<|tool|>": after_reasoning("It is sunny."),
        "[tool get_weather]": after_reasoning(tool_call("get_weather", "city", "Zürich")),
        "bread": after_reasoning("Knead the dough. " * 40),
        TURN: after_reasoning("Zoë lives in 東京."),
    }
    Path(cluster.env[SCRIPT]).write_text(json.dumps(turns))
    output = cluster.infctl("drill", "run", "parity")
    print(output)
    assert "(reasoning, tool calls)" in output and "skip" not in output
