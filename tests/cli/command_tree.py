"""Lists every command of the CLI."""

from collections.abc import Iterator
from typing import Any

from typer._click import Context

from infctl.cli import pages
from infctl.cli.app import build
from infctl.cli.tree import LazyGroup


def commands(tree: Any, parent: Context | None = None) -> Iterator[tuple[list[str], Any, Context]]:
    """Every command of the tree, with the words that lead to it."""
    context = Context(tree, parent=parent, info_name=tree.name, terminal_width=pages.WIDTH, **tree.context_settings)
    words = context.command_path.split()[1:]
    yield words, tree, context
    if isinstance(tree, LazyGroup):
        for word in tree.list_commands(context):
            yield from commands(tree.get_command(context, word), context)


def all_commands() -> list[tuple[list[str], Any, Context]]:
    return list(commands(build()))
