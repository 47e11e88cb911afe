"""Check the repository's conventions: file size, module docstrings, naming and a CLI that starts quickly."""

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.long_shards import SHARDS, list_prefixes

ROOT = Path(__file__).parents[2]
SOURCES = {p.relative_to(ROOT): p.read_text() for top in ("infctl", "daemon") for p in (ROOT / top).rglob("*.py")}
MAX_LINES = 600
HEAVY = {"grpc", "pydantic", "rich", "aiohttp", "httpx", "structlog", "textual", "yaml", "msgspec", "typer"}


def test_files_are_small():
    assert [path for path, text in SOURCES.items() if text.count("\n") > MAX_LINES] == []


def test_every_module_has_a_docstring():
    assert [path for path, text in SOURCES.items() if text and not text.startswith('"""')] == []


def test_no_vague_names():
    vague = re.compile(r"class \w*(Manager|Helper|Utils?)\b")
    assert [p for p, text in SOURCES.items() if p.stem in ("utils", "helpers", "misc") or vague.search(text)] == []


def list_imports(text):
    """Return the dotted name of everything that a module imports."""
    names = []
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Import):
            names += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            package = "." * node.level + (node.module or "")
            names += [f"{package}.{alias.name}" for alias in node.names]
    return names


def test_nothing_imports_a_test_file():
    """What tests share belongs in `tests/support`, in a module beside them, or in a `conftest.py`."""
    test_file = re.compile(r"(tests\b.*|\..*)?\btest_")  # but not a library's, such as aiohttp.test_utils
    texts = {path: path.read_text() for top in ("bench", "tests") for path in (ROOT / top).rglob("*.py")}
    candidates = [path for path, text in texts.items() if re.search(r"(?<!def )\btest_", text)]  # parsing all is slow
    imports = [(path, name) for path in candidates for name in list_imports(texts[path])]
    assert [f"{path.relative_to(ROOT)}: {name}" for path, name in imports if test_file.match(name)] == []


def test_nothing_installs_infctl_by_name():
    """The project is not on PyPI, so its name could install a stranger's package."""
    by_name = re.compile(
        r"\b(pip3?|pipx|uv|uvx|tool) ((install|add|run) )(-\S+ )*['\"]?infctl(?![\w/.-])|uvx +infctl\b"
    )
    assert by_name.search("pip install -U " + "'infctl[otel]'") and not by_name.search("pip install infctl-0.1.whl")
    folders = (".ci", "bench", "completions", "configs", "daemon", "docs", "infctl", "tests")
    files = [*ROOT.glob("*.md"), ROOT / "Makefile", *(path for top in folders for path in (ROOT / top).rglob("*"))]
    texts = {path: path.read_text(errors="replace") for path in files if path.is_file() and path.suffix != ".pyc"}
    assert [path for path, text in texts.items() if by_name.search(" ".join(text.split()))] == []


def test_no_message_names_a_make_target():
    """Users of a wheel have no Makefile. Docstrings and comments may name one."""
    targets = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))
    pattern = re.compile(rf"\bmake ({'|'.join(targets)})\b")
    locations = []
    for path, text in SOURCES.items():
        nodes = list(ast.walk(ast.parse(text))) if pattern.search(text) else []
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        strings = [node for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
        locations += [f"{path}:{node.lineno}" for node in strings if pattern.search(str(node.value))]
    assert locations == []


def test_every_shard_of_the_long_tests_matches_something():
    assert [shard for shard, patterns in SHARDS.items() if len(list_prefixes(shard)) < len(patterns)] == []


@pytest.mark.cold_start
@pytest.mark.parametrize(
    ("argv", "allowed"),
    [
        (["version"], set()),
        (["--help"], {"typer"}),
        (["help", "exit-codes"], {"typer", "pydantic"}),  # Typer converts values with pydantic
        (["gte"], {"typer", "pydantic"}),
    ],
)
def test_quick_commands_import_nothing_heavy(argv, allowed):
    code = (
        "import sys\nfrom infctl.cli.entry import run\n"
        f"run({argv!r})\n"
        "print(' '.join(sorted({m.partition('.')[0] for m in sys.modules})), file=sys.stderr)"
    )
    process = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=30)
    loaded = set(process.stderr.splitlines()[-1].split())
    assert "infctl" in loaded
    assert loaded & HEAVY <= allowed
