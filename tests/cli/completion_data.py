"""Exports the command tree as `help/words.json`, so that shell completion need not import it."""

import json
from typing import Any

from infctl.cli.commands.help_topics import TOPICS
from infctl.cli.tree import LazyGroup

# The completion source for each metavar.
_SOURCES = {
    "KIND/NAME": "addresses",
    "FILE": "files",
    "NODE": "nodes",
    "GPU": "gpus",
    "stream/ID": "addresses:stream",
    "group/NAME": "groups",
    "group/NAME...": "groups",
}


def vocabulary(tree: LazyGroup) -> dict[str, Any]:
    """Return all commands and options with the values they accept."""
    root = _export_command(tree, "")
    root["commands"]["help"]["values"] = [*TOPICS, *root["commands"]]
    return root


def text_of(words: dict[str, Any]) -> str:
    return json.dumps(words, indent=1, ensure_ascii=False) + "\n"


def _export_command(command: Any, summary: str) -> dict[str, Any]:
    from typer import Context

    context = Context(command, info_name=command.name, **command.context_settings)
    options: dict[str, Any] = {}
    values: Any = None
    for parameter in command.get_params(context):
        if parameter.param_type_name == "option":
            option = {"help": _first_line(parameter.help or ""), "values": _values(parameter)}
            options.update(dict.fromkeys(sorted(parameter.opts, key=len), option))
        else:
            values = _values(parameter)
    node: dict[str, Any] = {"help": summary, "options": options, "values": values}
    if isinstance(command, LazyGroup):
        node["commands"] = {
            word: _export_command(command.get_command(context, word), summary)
            for section in command.sections.values()
            for word, (summary, _) in section.items()
        }
    return node


def _values(parameter: Any) -> Any:
    """Return a list of words, the name of a source in `cli.complete`, "any", or None for a flag."""
    if getattr(parameter, "is_flag", False):
        return None
    choices = parameter.type_descriptor.choices
    if choices:
        return [str(getattr(choice, "value", choice)) for choice in choices]
    metavar = parameter.metavar or ""
    if parameter.param_type_name == "argument":
        if metavar.startswith("KIND"):
            return "objects"
        if metavar == "NAME":
            return "contexts"
        if metavar in _SOURCES:
            return _SOURCES[metavar]
        words = [word.removesuffix("...") for word in metavar.split("|")]
        kinds = [word.rpartition("/")[0] for word in words if word.endswith(("/NAME", "/ID"))]
        if kinds:
            return f"addresses:{','.join(kinds)}"
    if "--context" in parameter.opts:
        return "contexts"
    if metavar in _SOURCES:
        return _SOURCES[metavar]
    words = metavar.split("|")
    return words if len(words) > 1 and all(word == word.lower() for word in words) else "any"


def _first_line(text: str) -> str:
    return text.split("\n")[0].rstrip(".")
