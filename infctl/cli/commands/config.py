"""`infctl config`: list and switch contexts. Never contacts a cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

import typer

from infctl.cli.options import NoHeaders, check_output
from infctl.cli.tree import LazyGroup, leaf
from infctl.domain.errors import UsageError

if TYPE_CHECKING:
    from pathlib import Path

    from infctl.config.context import Contexts
    from infctl.ports.tls import TlsFiles

HELP = "List and switch cluster contexts."

GET_CONTEXTS = """List the configured contexts; `*` marks the current one.

\b
Examples:
  infctl config get-contexts
  infctl config get-contexts -o name
"""

USE_CONTEXT = """Set the current context.

\b
Examples:
  infctl config use-context dev
"""

VIEW = """Show the contexts file and the cluster that commands would use.

\b
Examples:
  infctl config view
  infctl config view -o json
"""

CURRENT = """Print the name of the current context. Contacts no cluster, so it is safe in a shell prompt.

INFCTL_CONTEXT overrides the file; INFCTL_ENDPOINTS is ignored, because it has no name. Exit code 5: no context is set.
"""

SYNONYMS = {"list": "get-contexts", "ls": "get-contexts", "use": "use-context", "switch": "use-context",
            "show": "view", "current": "current-context"}  # fmt: skip


def command() -> Any:
    return LazyGroup(
        "config",
        help=HELP,
        synonyms=SYNONYMS,
        sections={
            "Commands": {
                "get-contexts": ("List the contexts.", lambda: leaf("get-contexts", get_contexts, GET_CONTEXTS)),
                "current-context": ("Print the current context.", lambda: leaf("current-context", current, CURRENT)),
                "use-context": ("Set the current context.", lambda: leaf("use-context", use, USE_CONTEXT)),
                "view": ("Show the file and the effective cluster.", lambda: leaf("view", view, VIEW)),
            }
        },
    )


def get_contexts(
    output: Annotated[
        str, typer.Option("-o", "--output", metavar="table|json|yaml|name", help="Output format.")
    ] = "table",
    no_headers: NoHeaders = False,
) -> None:
    from infctl.cli import io
    from infctl.config.context import load_contexts

    found = load_contexts()
    if _printed(output, {"apiVersion": "infctl/v1", "kind": "ContextList", "metadata": {"revision": None},
                         "items": _documents(found)}, ("table", "name")):  # fmt: skip
        return
    if output == "name":
        for name in sorted(found.contexts):
            io.out(name)
        return
    if not found.contexts:
        io.err(f"no contexts in {found.path}; infctl dev up creates one")
        return
    from infctl.cli.output.table import print_cells

    rows = [["*" if name == found.current else "", name, context.cluster, ",".join(context.endpoints) or "-"]
            for name, context in sorted(found.contexts.items())]  # fmt: skip
    print_cells(["CURRENT", "NAME", "CLUSTER", "ENDPOINTS"], rows, headers=not no_headers)
    _note_overrides(found)


def current() -> None:
    import os

    from infctl.cli import io
    from infctl.config.context import load_contexts, unknown_context
    from infctl.domain.errors import NotFound

    found = load_contexts()
    chosen = os.environ.get("INFCTL_CONTEXT", "") or found.default
    if not chosen:
        raise NotFound(
            f"no current context is set in {found.path}", reason="NoContext", hint="infctl config use-context NAME"
        )
    if chosen not in found.contexts:
        raise unknown_context(chosen, found)
    io.out(chosen)


def use(name: Annotated[str, typer.Argument(metavar="NAME", show_default=False)]) -> None:
    from infctl.cli import io
    from infctl.config.context import load_contexts, use_context

    changed = use_context(name)
    found = load_contexts()
    context = found.contexts[name]
    where = f"cluster {context.cluster} at {','.join(context.endpoints)}"
    io.out(f"context {name} {'is now current' if changed else 'is already current'} ({where})")
    _note_overrides(found)


def view(
    output: Annotated[str, typer.Option("-o", "--output", metavar="toml|json|yaml", help="Output format.")] = "toml",
) -> None:
    from infctl.cli import io
    from infctl.client.connect import find_cluster
    from infctl.config.context import load_contexts, text_of

    found = load_contexts()
    try:
        place = find_cluster()
    except UsageError as error:
        if error.reason != "NoCluster":
            raise
        place = None
    effective = place and {
        "endpoints": list(place.endpoints),
        "cluster": place.cluster,
        "origin": place.origin,
        "etcdTls": _tls(place.tls),
        "readTokenFile": _path(place.read_token_file),
        "protected": place.protected,
    }
    document = {
        "apiVersion": "infctl/v1",
        "kind": "Config",
        "path": str(found.path),
        "currentContext": found.current or None,
        "contexts": _documents(found),
        "effective": effective,
    }
    if _printed(output, document, ("toml", "table")):
        return
    io.out(f"# {found.path}{'' if found.path.exists() else ' (does not exist)'}")
    io.out(text_of(found), end="")
    io.out()
    if place is None:
        io.out("# no cluster selected: run infctl config use-context NAME, or infctl dev up")
    else:
        identity = f", as {place.tls.cert}" if place.tls and place.tls.cert else ""
        io.out(f"# commands use cluster {place.cluster} at {','.join(place.endpoints)}{identity} ({place.origin})")


def _documents(found: Contexts) -> list[dict[str, Any]]:
    return [
        {
            "apiVersion": "infctl/v1",
            "kind": "Context",
            "metadata": {"name": name, "createdAt": None},
            "spec": {
                "endpoints": list(context.endpoints),
                "cluster": context.cluster,
                "etcdTls": _tls(context.tls),
                "readTokenFile": _path(context.read_token_file),
                "protected": context.protected,
            },
            "status": {"current": name == found.current},
        }
        for name, context in sorted(found.contexts.items())
    ]


def _tls(files: TlsFiles | None) -> dict[str, str | None] | None:
    """Return the paths of the TLS files without reading them."""
    if files is None:
        return None
    named = {"ca": files.ca, "cert": files.cert, "key": files.key, "serverName": files.server_name}
    return {name: str(value) if value else None for name, value in named.items()}


def _path(file: Path | None) -> str | None:
    return str(file) if file else None


def _printed(output: str, document: dict[str, Any], texts: tuple[str, ...]) -> bool:
    """Print `document` if `output` is json or yaml, and return whether it did. Raises UsageError."""
    if output in ("json", "yaml"):
        from infctl.cli.output.data import print_json, print_yaml

        (print_json if output == "json" else print_yaml)(document)
        return True
    check_output(output, *texts, "json", "yaml")
    return False


def _note_overrides(found: Contexts) -> None:
    """Print a note if the environment overrides the file's current context."""
    import os

    from infctl.cli import io

    if (name := os.environ.get("INFCTL_CONTEXT", "")) and name != found.current:
        io.err(f"note: INFCTL_CONTEXT={name} overrides the file")
    elif not name and (endpoints := os.environ.get("INFCTL_ENDPOINTS", "")):
        io.err(f"note: INFCTL_ENDPOINTS={endpoints} overrides the file")
