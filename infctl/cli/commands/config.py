"""`infctl config`: list and switch contexts. Never contacts a cluster."""

import os
from typing import Annotated, Any
lazy from pathlib import Path

import typer

from infctl.cli import io
from infctl.cli.options import NoHeaders, check_output
from infctl.cli.tree import LazyGroup, leaf
from infctl.domain.errors import NotFound, UsageError
lazy from infctl.cli.output.data import print_json, print_yaml
lazy from infctl.cli.output.table import print_cells
lazy from infctl.client.connect import find_cluster
lazy from infctl.config.context import Contexts, load_contexts, text_of, unknown_context, use_context
lazy from infctl.ports.tls import TlsFiles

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
    config = load_contexts()
    listing = {
        "apiVersion": "infctl/v1",
        "kind": "ContextList",
        "metadata": {"revision": None},
        "items": _documents(config),
    }
    if _print_if_structured(output, listing, ("table", "name")):
        return
    if output == "name":
        for name in sorted(config.contexts):
            io.out(name)
        return
    if not config.contexts:
        io.err(f"no contexts in {config.path}; infctl dev up creates one")
        return
    rows = [["*" if name == config.current else "", name, context.cluster, ",".join(context.endpoints) or "-"]
            for name, context in sorted(config.contexts.items())]  # fmt: skip
    print_cells(["CURRENT", "NAME", "CLUSTER", "ENDPOINTS"], rows, headers=not no_headers)
    _note_overrides(config)


def current() -> None:
    config = load_contexts()
    name = os.environ.get("INFCTL_CONTEXT", "") or config.default
    if not name:
        raise NotFound(
            f"no current context is set in {config.path}", reason="NoContext", hint="infctl config use-context NAME"
        )
    if name not in config.contexts:
        raise unknown_context(name, config)
    io.out(name)


def use(name: Annotated[str, typer.Argument(metavar="NAME", show_default=False)]) -> None:
    changed = use_context(name)
    config = load_contexts()
    context = config.contexts[name]
    location = f"cluster {context.cluster} at {','.join(context.endpoints)}"
    io.out(f"context {name} {'is now current' if changed else 'is already current'} ({location})")
    _note_overrides(config)


def view(
    output: Annotated[str, typer.Option("-o", "--output", metavar="toml|json|yaml", help="Output format.")] = "toml",
) -> None:
    config = load_contexts()
    try:
        cluster_target = find_cluster()
    except UsageError as error:
        if error.reason != "NoCluster":
            raise
        cluster_target = None
    effective = cluster_target and {
        "endpoints": list(cluster_target.endpoints),
        "cluster": cluster_target.cluster,
        "origin": cluster_target.origin,
        "etcdTls": _tls(cluster_target.tls),
        "readTokenFile": _path(cluster_target.read_token_file),
        "protected": cluster_target.protected,
    }
    document = {
        "apiVersion": "infctl/v1",
        "kind": "Config",
        "path": str(config.path),
        "currentContext": config.current or None,
        "contexts": _documents(config),
        "effective": effective,
    }
    if _print_if_structured(output, document, ("toml", "table")):
        return
    io.out(f"# {config.path}{'' if config.path.exists() else ' (does not exist)'}")
    io.out(text_of(config), end="")
    io.out()
    if cluster_target is None:
        io.out("# no cluster selected: run infctl config use-context NAME, or infctl dev up")
    else:
        identity = f", as {cluster_target.tls.cert}" if cluster_target.tls and cluster_target.tls.cert else ""
        io.out(
            f"# commands use cluster {cluster_target.cluster} "
            f"at {','.join(cluster_target.endpoints)}{identity} ({cluster_target.origin})"
        )


def _documents(config: Contexts) -> list[dict[str, Any]]:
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
            "status": {"current": name == config.current},
        }
        for name, context in sorted(config.contexts.items())
    ]


def _tls(files: TlsFiles | None) -> dict[str, str | None] | None:
    """Return the paths of the TLS files without reading them."""
    if files is None:
        return None
    settings = {"ca": files.ca, "cert": files.cert, "key": files.key, "serverName": files.server_name}
    return {name: str(value) if value else None for name, value in settings.items()}


def _path(file: Path | None) -> str | None:
    return str(file) if file else None


def _print_if_structured(output: str, document: dict[str, Any], text_formats: tuple[str, ...]) -> bool:
    """Print `document` if `output` is json or yaml, and return whether it did. Raises UsageError."""
    if output in ("json", "yaml"):
        (print_json if output == "json" else print_yaml)(document)
        return True
    check_output(output, *text_formats, "json", "yaml")
    return False


def _note_overrides(config: Contexts) -> None:
    """Print a note if the environment overrides the file's current context."""
    if (name := os.environ.get("INFCTL_CONTEXT", "")) and name != config.current:
        io.err(f"note: INFCTL_CONTEXT={name} overrides the file")
    elif not name and (endpoints := os.environ.get("INFCTL_ENDPOINTS", "")):
        io.err(f"note: INFCTL_ENDPOINTS={endpoints} overrides the file")
