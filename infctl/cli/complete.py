"""Shell completion: `infctl __complete SHELL -- WORDS...`, where the last word is the one under the cursor.

Invariants: it never raises, never writes to stderr, imports neither typer nor grpc, and queries etcd for names only
with a short deadline. Commands and options come from `help/words.json`, which `make completions` generates.
"""

import json
import os
from collections.abc import Callable, Iterable
lazy from typing import Any

lazy from infctl.client.names import known_names
lazy from infctl.config.context import load_contexts
lazy from infctl.view.kinds import WORDS as KINDS
lazy from infctl.view.kinds import Kind

WORDS = os.path.join(os.path.dirname(__file__), "help", "words.json")
FILES = ":files"
_CLUSTER_FLAGS = ("--endpoints", "--context", "--cluster")

Offer = tuple[str, str]
type Node = dict[str, Any]
type Names = Callable[[str, dict[str, str]], Iterable[str]]  # (kind, cluster selection flags) -> names


def answer(argv: list[str]) -> str:
    """Return one candidate per line: `word` for bash, else `word<TAB>description`. `:files` requests file names."""
    try:
        shell, _, *words = argv
        with open(WORDS, encoding="utf-8") as file:
            root = json.load(file)
        is_bash = shell == "bash"
        candidates = offers(root, _rejoin_options(words) if is_bash else words, _fetch_names, bash=is_bash)
    except Exception:
        # An error message would corrupt the line being typed, so offer nothing.
        return ""
    return "".join(f"{word}\n" if is_bash or not text else f"{word}\t{text}\n" for word, text in candidates)


def offers(root: Node, words: list[str], list_names: Names, *, bash: bool = False) -> list[Offer]:
    """Return the candidates for the last word, each with its description."""
    *before, current = words or [""]
    node = root
    arguments = []
    flags = {}
    pending_option = ""
    after_double_dash = False
    for word in before:
        if pending_option:
            flags[pending_option] = word
            pending_option = ""
        elif word == "--" and not after_double_dash:
            after_double_dash = True
        elif word.startswith("-") and len(word) > 1 and not after_double_dash:
            name, equals, value = word.partition("=")
            if equals:
                flags[name] = value
            elif node["options"].get(word, {}).get("values"):
                pending_option = word
        elif "commands" in node:
            if word not in node["commands"]:
                return []
            node = node["commands"][word]
        else:
            arguments.append(word)
    cluster_flags = {flag: flags[flag] for flag in _CLUSTER_FLAGS if flag in flags}
    if pending_option:
        return _filter_by_prefix(
            _complete_value(node["options"][pending_option]["values"], current, [], cluster_flags, list_names), current
        )
    if current.startswith("-") and not after_double_dash:
        name, equals, value = current.partition("=")
        if not equals:
            return _filter_by_prefix([(flag, option["help"]) for flag, option in node["options"].items()], current)
        candidates = _filter_by_prefix(
            _complete_value(node["options"].get(name, {}).get("values"), value, [], cluster_flags, list_names), value
        )
        # bash treats the part after '=' as a separate word
        return candidates if bash else [(f"{name}={word}", text) for word, text in candidates]
    if "commands" in node:
        return _filter_by_prefix([(word, child["help"]) for word, child in node["commands"].items()], current)
    return _filter_by_prefix(_complete_value(node["values"], current, arguments, cluster_flags, list_names), current)


def _complete_value(
    source: Any, current: str, arguments: list[str], cluster_flags: dict[str, str], list_names: Names
) -> list[Offer]:
    """Return the values of an option or argument. `source` is a list of words or the name of a source."""
    if isinstance(source, list):
        return [(word, "") for word in source]
    if source == "contexts":
        config = load_contexts()
        return [(name, f"cluster {context.cluster}") for name, context in sorted(config.contexts.items())]
    if source == "files":
        return [(FILES, "")]
    if source == "addresses":
        return _complete_address(current, cluster_flags, list_names)
    if source == "groups":
        return [(f"group/{name}", "") for name in list_names("group", cluster_flags)]
    if source == "gpus":
        return [(name, "") for name in list_names("gpu", cluster_flags)]
    if source == "nodes":
        return [(name, "") for name in list_names("node", cluster_flags)]
    if isinstance(source, str) and source.startswith("addresses:"):
        kinds = source.partition(":")[2].split(",")
        return [
            offer
            for offer in _complete_address(current, cluster_flags, list_names)
            if offer[0].partition("/")[0] in kinds
        ]
    if source == "objects":
        return _complete_object(current, arguments, cluster_flags, list_names)
    return []


def _complete_object(
    current: str, arguments: list[str], cluster_flags: dict[str, str], list_names: Names
) -> list[Offer]:
    """Complete a kind and then its names, or KIND/NAME addresses once one has been used."""
    if "/" in current or any("/" in word for word in arguments):
        return [
            (word, text)
            for word, text in _complete_address(current, cluster_flags, list_names)
            if word not in arguments
        ]
    if not arguments:
        earlier_kinds, comma, _ = current.rpartition(",")
        taken = {KINDS.get(word) for word in earlier_kinds.split(",")}
        return [(f"{earlier_kinds}{comma}{kind.plural}", "") for kind in Kind if kind not in taken]
    kind = KINDS.get(arguments[0])
    return [(name, "") for name in list_names(kind.value, cluster_flags) if name not in arguments] if kind else []


def _complete_address(current: str, cluster_flags: dict[str, str], list_names: Names) -> list[Offer]:
    word, slash, _ = current.partition("/")
    if not slash:
        return [(f"{kind.value}/", "") for kind in Kind if kind is not Kind.EVENT]
    return [(f"{word}/{name}", "") for name in list_names(KINDS[word].value, cluster_flags)] if word in KINDS else []


def _filter_by_prefix(candidates: Iterable[Offer], current: str) -> list[Offer]:
    return [(word, text) for word, text in candidates if word.startswith(current) or word == FILES]


def _rejoin_options(words: list[str]) -> list[str]:
    """Rejoin `--option=value`, which bash splits at '='."""
    joined: list[str] = []
    for word in words:
        option = joined[-1] if joined and joined[-1].startswith("--") else ""
        if option and word == "=" and "=" not in option:
            joined[-1] += "="
        elif option.endswith("="):
            joined[-1] += word
        else:
            joined.append(word)
    return joined


def _fetch_names(kind: str, cluster_flags: dict[str, str]) -> Iterable[str]:
    return known_names(kind, *(cluster_flags.get(flag, "") for flag in _CLUSTER_FLAGS))
