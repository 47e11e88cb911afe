"""`infctl login`: get a context for a cluster."""

from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.runner import run_async
from infctl.cli.token_input import Control, TokenArgument, TokenFile, read_token
from infctl.cli.tree import leaf
from infctl.client.hosts.login import log_in, renew
from infctl.client.hosts.tokens import parse_control, parse_token

HELP = """Log in to a cluster: get a certificate with your role, and make the cluster the current context.

An admin makes the token with `infctl cluster token new ROLE --name YOU`, and it works once. The certificate lasts a
year. Without a token, this command renews the certificate, even after it has expired, and fetches the current addresses
of the control hosts. Other commands fetch those too, as long as a known control host or a name of the gateways answers.

\b
Examples:
  infctl login --token-file amy.token
  infctl login
  infctl login --control 10.0.0.9
"""


def command() -> Any:
    return leaf("login", login, HELP)


def login(
    token: TokenArgument = "",
    token_file: TokenFile = "",
    context: Annotated[
        str, typer.Option("--context", metavar="NAME", help="Name of the context; by default the cluster's.")
    ] = "",
    control: Control = "",
) -> None:
    if token or token_file:
        io.out(run_async(log_in(parse_token(read_token(token, token_file), control), context)))
    else:
        io.out(run_async(renew(context, control and parse_control(control))))
