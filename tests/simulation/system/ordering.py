"""Gives sets the same order in each run. Python orders them by hash, and hashes most objects by their address."""

import functools
import itertools
import sys

_PACKAGES = ("infctl_daemon", "infctl.adapters", "infctl.store", "aiohttp.base_protocol")
# They keep bound methods in sets.
_MODULES_WITH_CALLBACKS = (
    "infctl.adapters.etcd.channel",
    "infctl_daemon.node.groups.group_loop",
    "infctl_daemon.node.intents.drain_view",
)
_counter = itertools.count(1)
_numbers: dict[int, int] = {}  # by address, because classes with slots have no room for one


class _OrderedSet(dict):
    def __init__(self, items=()) -> None:
        super().__init__(dict.fromkeys(items))

    add = dict.setdefault

    def discard(self, item) -> None:
        self.pop(item, None)


def _new(cls, *_, **__):
    instance = object.__new__(cls)
    _numbers[id(instance)] = next(_counter)
    return instance


def _hash(instance) -> int:
    return _numbers.get(id(instance)) or object.__hash__(instance)


@functools.cache
def find_classes() -> list[type]:
    """Return the daemons' classes that hash by address, and aiohttp's connections."""
    modules = [module for name, module in sys.modules.items() if name.startswith(_PACKAGES)]
    return [
        cls
        for module in modules
        for cls in vars(module).values()
        if type(cls) is type and cls.__module__ == module.__name__
        if cls.__hash__ is object.__hash__ and cls.__new__ is object.__new__
    ]


def install() -> None:
    for cls in find_classes():
        cls.__new__ = _new
        cls.__hash__ = _hash
    for name in _MODULES_WITH_CALLBACKS:
        sys.modules[name].set = _OrderedSet
