"""`infctl help TOPIC`: help pages that belong to no single command."""

from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.tree import leaf
from infctl.domain.errors import UsageError
from infctl.view.kinds import WORDS, Kind, nearest
lazy from infctl.cli.errors import exit_code_table
lazy from infctl.cli.man import man_page
lazy from infctl.cli.pages import page

HELP = """Show help on a command or a topic: exit-codes, contexts, kinds, changes, variables.

`infctl help man` prints the full reference as a man page.

\b
Examples:
  infctl help exit-codes
  infctl help dev up
  infctl help man | man -l -
"""
TOPICS = ("exit-codes", "contexts", "kinds", "changes", "variables", "man")

_CHANGES = """\
Confirmation required before a change:

  easily reversed (cordon, undrain, apply)            none
  streams migrate or wait (drain, restart, migrate)   y/N, or --yes
  irreversible (delete, cancel of a whole group)      the name, or --confirm NAME

In a context with `protected = true`, each level requires the confirmation of the next, plus a reason (-m).
Without a terminal, or with --no-input, a command that would prompt exits with code 2 and names the flag to pass.
--yes only answers prompts. --force, --now and --allow-below-min only lift safety checks.
Ctrl-C stops watching an operation; the operation itself continues."""

_VARIABLES = """\
INFCTL_CONTEXT            context to use; overrides `current` in the contexts file
INFCTL_ENDPOINTS          etcd endpoints, HOST:PORT,...; ignored with --context or INFCTL_CONTEXT
INFCTL_CLUSTER            cluster name in etcd
INFCTL_ETCD_CA, INFCTL_ETCD_CERT, INFCTL_ETCD_KEY, INFCTL_ETCD_SERVER_NAME
                          TLS settings for --endpoints and INFCTL_ENDPOINTS
INFCTL_READ_TOKEN_FILE    file with the token for the daemons' read-only APIs
INFCTL_NO_INPUT           1: never prompt, like --no-input
INFCTL_TRACEBACK          1: print the traceback of an internal error
NO_COLOR, FORCE_COLOR     disable colour; enable colour without a terminal
XDG_CONFIG_HOME           base directory of infctl/config.toml (default: ~/.config)"""

_CONTEXTS = """\
A command selects its cluster from the first of these that is set:

  --endpoints HOST:PORT[,HOST:PORT...]
  --context NAME
  INFCTL_CONTEXT, INFCTL_ENDPOINTS (and INFCTL_CLUSTER)
  `current` in $XDG_CONFIG_HOME/infctl/config.toml:

    current = "dev"
    [contexts.dev]
    endpoints = ["127.0.0.1:2379"]
    cluster = "default"
    # TLS: ca, cert, key (PEM files; relative paths start here), server_name
    # read_token_file: for the read-only APIs of daemons, if they require a token
    # protected = true: changes need stricter confirmation and a reason

A context has its own TLS settings. With --endpoints or INFCTL_ENDPOINTS, they come from INFCTL_ETCD_CA,
INFCTL_ETCD_CERT, INFCTL_ETCD_KEY and INFCTL_ETCD_SERVER_NAME (see docs/operate/etcd.md). INFCTL_READ_TOKEN_FILE
overrides the context's read_token_file.

`infctl dev up` creates the context `dev`."""


def command() -> Any:
    return leaf("help", topic, HELP)


def topic(
    words: Annotated[list[str] | None, typer.Argument(metavar="[TOPIC | COMMAND...]", show_default=False)] = None,
) -> None:
    name = " ".join(words or [])
    if name == "exit-codes":
        io.out("Exit codes of infctl:\n")
        io.out(exit_code_table())
    elif name == "contexts":
        io.out(_CONTEXTS)
    elif name == "changes":
        io.out(_CHANGES)
    elif name == "variables":
        io.out(_VARIABLES)
    elif name == "man":
        topics = {"CHANGES": _CHANGES, "CONTEXTS": _CONTEXTS, "ENVIRONMENT": _VARIABLES}
        io.out(man_page({**topics, "EXIT STATUS": exit_code_table()}), end="")
    elif name == "kinds":
        for kind in Kind:
            io.out(f"{kind.plural:<12}{', '.join(sorted(w for w, k in WORDS.items() if k is kind))}")
    elif name == "":
        io.out(f"Topics: {', '.join(TOPICS)}. Commands: infctl --help.")
    elif (text := page([*(words or []), "--help"])) is not None:
        io.out(text, end="")
    else:
        suggestion = nearest(name, list(TOPICS))
        raise UsageError(
            f"unknown topic or command {name!r}", hint=f"did you mean {suggestion}?" if suggestion else "infctl help"
        )
