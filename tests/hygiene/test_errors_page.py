"""Check that docs/clients/errors.md lists exactly the errors in the source, with their status or exit code."""

import ast
import re
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from infctl.domain import errors
from infctl.domain.request.events import RETRYABLE, ErrorType
from infctl_daemon.gateway.errors import STATUS

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs" / "clients" / "errors.md").read_text()
SOURCES = [path for part in ("infctl", "daemon") for path in sorted((ROOT / part).rglob("*.py"))]
REASON = re.compile(r"[A-Z][a-z]+([A-Z][a-z]*)*")
MISSING = "docs/clients/errors.md needs a row for each"


def rows(title: str) -> dict[str, list[str]]:
    """Return the table rows of a section, keyed by each name in their first cell."""
    (part,) = re.findall(rf"^## {title}\n(.*?)(?=^## |\Z)", PAGE, re.DOTALL | re.MULTILINE)
    cells = [[cell.strip() for cell in line.split("|")[1:-1]] for line in part.splitlines() if line.startswith("| `")]
    named_rows = [(word, row) for row in cells for word in re.findall(r"`(\w+)`", row[0])]
    assert len(dict(named_rows)) == len(named_rows), "a name has two rows"
    return dict(named_rows)


def keyword_strings(call: ast.Call, name: str) -> Iterator[str]:
    """Yield the string literals in one keyword argument of a call."""
    for keyword in call.keywords:
        if keyword.arg == name:
            yield from (
                n.value for n in ast.walk(keyword.value) if isinstance(n, ast.Constant) and type(n.value) is str
            )


@cache
def calls() -> list[tuple[Path, str, ast.Call]]:
    """Return the path, callee name and node of each call that may set an error code or reason."""
    texts = [(path, path.read_text()) for path in SOURCES]
    trees = [(path, ast.parse(text)) for path, text in texts if re.search(r'\b(code|reason)=.*"', text)]
    call_nodes = [(path, n) for path, tree in trees for n in ast.walk(tree) if isinstance(n, ast.Call) and n.keywords]
    return [(path, getattr(call.func, "attr", getattr(call.func, "id", "")), call) for path, call in call_nodes]


def reasons() -> dict[str, set[int]]:
    """Return each error reason in the source, with the exit codes that can be determined statically."""
    error_types = {name: kind for name, kind in vars(errors).items() if isinstance(kind, type)}
    exit_codes: dict[str, set[int]] = defaultdict(set)
    for kind in error_types.values():
        exit_codes[kind.reason].add(kind.exit_code)
    for _, name, call in calls():
        if name in error_types or name in ("kind", "until"):
            for word in keyword_strings(call, "reason"):
                if REASON.fullmatch(word):
                    exit_codes[word] |= {error_types[name].exit_code} if name in error_types else set()
    for path in SOURCES:
        for word in re.findall(
            r'^(?:    reason|[A-Z_]+) = "((?:Store|Bad|Bundle|Certificate|NoTls)[A-Za-z]*)"', path.read_text(), re.M
        ):
            exit_codes[word] |= set()
    return exit_codes


def test_client_error_codes_match_the_source() -> None:
    table = rows("Client errors")
    raised = {str(kind) for kind in ErrorType}
    for path, name, call in calls():
        if "gateway" in path.relative_to(ROOT).parts and name in ("ClientError", "invalid", "error_body"):
            raised |= set(keyword_strings(call, "code"))
    assert sorted(raised - set(table)) == [], MISSING
    source = "".join(path.read_text() for path in SOURCES if "gateway" in path.relative_to(ROOT).parts)
    assert [code for code in table if code not in raised and f'"{code}"' not in source] == [], (
        "documented but never raised"
    )


def test_client_error_types_have_their_status_and_retryability() -> None:
    table = rows("Client errors")
    for kind in ErrorType:
        _, error_type, status, retryable, *_ = table[kind]
        assert (error_type, retryable) == (f"`{kind}`", "yes" if kind in RETRYABLE else "no"), kind
        assert str(STATUS[kind]) in status.split(", "), kind
    assert {row[1].strip("`") for row in table.values()} == set(map(str, ErrorType))


def test_operator_reasons_and_exit_codes_match_the_source() -> None:
    table = rows("Operator errors")
    raised = reasons()
    assert sorted(set(raised) - set(table)) == [], MISSING
    assert sorted(set(table) - set(raised)) == [], "documented but never raised"
    mismatches = {
        reason: codes for reason, codes in raised.items() if not codes <= set(map(int, table[reason][1].split(", ")))
    }
    assert mismatches == {}, "exit codes differ from the page"
