"""`infctl chat`: a minimal streaming prompt for trying a pool."""

import contextlib
import sys
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.options import ClusterFlags
from infctl.cli.runner import run_async
from infctl.cli.tree import leaf
from infctl.client.api_key import read_api_key
from infctl.client.query.chat import find_model
from infctl.domain.errors import InfctlError
from infctl.sdk import Client, GatewayError, Unauthorized

HELP = """Chat with a pool through a gateway, and see when a stream migrates.

MODEL is a model or pool name, and optional if the cluster has one model. Each line is a message. Ctrl-C ends an answer,
and Ctrl-D the chat. If the gateway needs an API key, set INFCTL_API_KEY.

\b
Examples:
  infctl chat
  infctl chat Qwen/Qwen3-8B --system 'Answer briefly.'
  echo 'Why is the sky blue?' | infctl chat --max-tokens 200
"""


def command() -> Any:
    return leaf("chat", chat, HELP)


def chat(
    cluster_flags: ClusterFlags,
    model: Annotated[str, typer.Argument(metavar="[MODEL]", show_default=False)] = "",
    system: Annotated[str, typer.Option("--system", metavar="TEXT", help="System message.")] = "",
    max_tokens: Annotated[
        int | None, typer.Option("--max-tokens", metavar="N", min=1, help="Longest answer, in tokens.")
    ] = None,
) -> None:
    api_key = read_api_key()
    model, urls, tls = run_async(find_model(cluster_flags.resolve(), model))
    messages = [{"role": "system", "content": system}] if system else []
    limit = {"max_tokens": max_tokens} if max_tokens else {}
    if interactive := io.is_tty(sys.stdin):
        with contextlib.suppress(ImportError):
            import readline  # noqa: F401  gives input() line editing
        io.err(f"chatting with {io.printable(model)}; Ctrl-D ends the chat")
    with Client(urls, api_key=api_key, retries=4, tls=tls) as client:
        while (line := _read_line(interactive)) is not None:
            if not line.strip():
                continue
            conversation = [*messages, {"role": "user", "content": line}]
            try:
                answer = _print_answer(client, model=model, messages=conversation, **limit)
                messages = [*conversation, {"role": "assistant", "content": answer}]
            except Unauthorized as error:
                raise InfctlError(error.message, reason=error.reason, hint="set INFCTL_API_KEY") from None
            except (GatewayError, KeyboardInterrupt) as error:
                if not interactive:
                    raise
                io.err(f"error: {io.printable(str(error))}" if isinstance(error, GatewayError) else "[interrupted]")


def _read_line(interactive: bool) -> str | None:
    try:
        return input("> " if interactive else "")
    except EOFError:
        return None
    except UnicodeDecodeError:
        raise InfctlError("the input is not valid text in this locale") from None


def _print_answer(client: Client, **body: Any) -> str:
    """Print one answer as it arrives, and return its text. Raises GatewayError."""
    text = ""
    tokens = 0
    with client.chat(deadline=3600.0, **body) as stream:
        try:
            for chunk in stream:
                if chunk.migrated:
                    io.err(
                        io.paint(
                            f"\n[the stream migrated to another group after {tokens} tokens]", "yellow", io.stderr()
                        )
                    )
                for choice in chunk.body["choices"]:
                    reasoning = choice["delta"].get("reasoning_content") or ""
                    io.err(io.paint(io.printable(reasoning), "dim", io.stderr()), end="")
                io.out(io.printable(chunk.text), end="")
                io.flush()
                text += chunk.text
                tokens += len(chunk.token_ids)
        finally:
            if tokens:
                io.out()
                io.flush()
    return text
