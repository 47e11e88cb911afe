"""Parses positional arguments: kinds, names and KIND/NAME addresses."""

from infctl.domain.errors import UsageError
from infctl.domain.ids import stream_of_client_id
from infctl.view.kinds import WORDS, Kind, nearest


def parse_objects(words: list[str]) -> dict[Kind, list[str]]:
    """Map each requested kind to its requested names, in order. An empty list means all.

    Accepts `groups`, `groups,nodes`, `groups a b` and `group/a node/n1`. Raises UsageError.
    """
    first, *rest = words
    if "," in first:
        if rest or "/" in first:
            raise UsageError("use KIND/NAME to name objects of different kinds", hint="infctl get group/a node/n1")
        return {parse_kind(word): [] for word in first.split(",") if word}
    names_by_kind: dict[Kind, list[str]] = {}
    kind = None
    for word in words:
        head, slash, name = word.partition("/")
        if kind is not None and not slash:
            if not word:
                raise UsageError("empty name")
            names_by_kind[kind].append(word)
            continue
        kind = parse_kind(head)
        names = names_by_kind.setdefault(kind, [])
        if slash:
            if not name or "/" in name:
                raise UsageError(f"{word!r} is not an address", hint=f"use {kind.value}/NAME")
            names.append(name)
    return names_by_kind


def parse_subject(word: str) -> str:
    """Return the full address of an event subject. Raises UsageError."""
    if word.startswith("policy/"):  # the policy is a singleton, not a kind
        return word
    ((kind, names),) = parse_objects([word]).items()
    if not names:
        raise UsageError(f"{word!r} is not an address", hint=f"use {kind.value}/NAME")
    return f"{kind.value}/{names[0]}"


def parse_stream_id(word: str) -> str:
    """Return the ID from `stream/ID` or a bare ID, which may be as a client saw it. Raises UsageError."""
    kind, slash, name = word.rpartition("/")
    if slash and kind not in ("stream", "streams", "s"):
        raise UsageError(f"{word!r} is not a stream", hint="use stream/ID or the bare ID")
    return stream_of_client_id(name)


def parse_kind(word: str) -> Kind:
    """Resolve a kind's name or alias. Raises UsageError."""
    if word not in WORDS:
        suggestion = nearest(word, sorted(WORDS))
        raise UsageError(
            f"unknown kind {word!r}",
            reason="UnknownKind",
            hint=f"did you mean {suggestion}?" if suggestion else f"one of: {', '.join(k.plural for k in Kind)}",
        )
    return WORDS[word]
