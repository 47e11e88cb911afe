"""Command groups that import a subcommand only when it is used, to keep start-up fast."""

import inspect
import os
from collections.abc import Callable
from typing import Annotated, Any

import typer
from typer.core import TyperCommand, TyperGroup

from infctl.cli import io
lazy from infctl.view.kinds import nearest

SETTINGS: dict[str, Any] = {"help_option_names": ["-h", "--help"], "max_content_width": 100}

# A subcommand's one-line summary and its factory.
Entry = tuple[str, Callable[[], Any]]


class LazyGroup(TyperGroup):
    """A command group whose help lists subcommands under headings. Prints its help when run without arguments.

    `synonyms` maps command names from other tools to the subcommand to suggest.
    """

    def __init__(
        self, name: str, *, help: str, sections: dict[str, dict[str, Entry]], synonyms: dict[str, str], epilog: str = ""
    ) -> None:
        super().__init__(name=name, help=help, epilog=epilog, rich_markup_mode=None, context_settings=dict(SETTINGS))
        self.sections = sections
        self._entries = {word: entry for section in sections.values() for word, entry in section.items()}
        self._synonyms = synonyms

    def list_commands(self, ctx: Any) -> list[str]:
        return list(self._entries)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        if cmd_name not in self.commands and cmd_name in self._entries:
            self.commands[cmd_name] = self._entries[cmd_name][1]()
        return self.commands.get(cmd_name)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        word = args[0]
        if word not in self._entries and not word.startswith("-"):
            suggestion = self._synonyms.get(word) or nearest(word, list(self._entries))
            ctx.fail(f"No such command '{word}'." + (f" Did you mean '{suggestion}'?" if suggestion else ""))
        return super().resolve_command(ctx, args)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        if not args and not ctx.resilient_parsing:
            io.out(ctx.get_help())
            ctx.exit()
        return super().parse_args(ctx, args)

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        longest = max(map(len, self._entries))
        for title, section in self.sections.items():
            with formatter.section(title):
                # pad by hand to align the summaries across sections
                formatter.write_dl([(word.ljust(longest), entry[0]) for word, entry in section.items()])


class _Command(TyperCommand):
    """Its usage line shows each argument's metavar as written: Typer would repeat the brackets and dots in it."""

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        pieces = ["[OPTIONS]"]
        for argument in self.params:
            if argument.param_type_name == "argument":
                name = argument.metavar or str(argument.name)
                optional = name if name.startswith("[") else f"[{name}]"
                pieces.append(f"{{{name}}}" if argument.required else optional)
        return pieces


def leaf(name: str, callback: Callable[..., None], help: str) -> Any:
    """Build a command. Any command with `--yes` may prompt, so it also gets `--no-input`."""
    app = typer.Typer(
        add_completion=False, rich_markup_mode=None, pretty_exceptions_enable=False, context_settings=dict(SETTINGS)
    )
    app.command(name, cls=_Command, help=help)(_expand_flags(callback))
    command: Any = typer.main.get_command(app)
    for parameter in command.params:
        if parameter.param_type_name == "argument" and not parameter.help:
            parameter.hidden = True  # its row would only repeat the usage line, with a Python type
    for position, option in enumerate(command.params, 1):
        if "--yes" in option.opts:
            command.params.insert(position, _no_input_option())
            break
    return command


def _expand_flags(callback: Callable[..., None]) -> Callable[..., None]:
    """Show Typer, in place of each parameter named `*_flags`, the options of its class. The cluster's come last."""
    declared = inspect.signature(callback, eval_str=True).parameters
    groups = {name: inspect.signature(declared[name].annotation) for name in declared if name.endswith("_flags")}
    shown: list[inspect.Parameter] = []
    for name in sorted(declared, key=lambda name: name == "cluster_flags"):
        shown += groups[name].parameters.values() if name in groups else [declared[name]]

    def run(**arguments: Any) -> None:
        for name, group in groups.items():
            arguments[name] = declared[name].annotation(*map(arguments.pop, group.parameters))
        callback(**arguments)

    keywords = [parameter.replace(kind=parameter.KEYWORD_ONLY) for parameter in shown]
    run.__signature__ = inspect.Signature(keywords)  # type: ignore[attr-defined]
    return run if groups else callback


def _no_input_option() -> Any:
    """Typer builds an option only from a function's parameter."""

    def set_variable(is_set: bool) -> None:
        if is_set:
            os.environ[io.NO_INPUT] = "1"

    help_text = f"Never prompt; fail instead. Same as {io.NO_INPUT}=1."
    option = typer.Option("--no-input", help=help_text, expose_value=False, callback=set_variable)

    def declare(no_input: Annotated[bool, option] = False) -> None: ...

    return leaf("", declare, "").params[0]
