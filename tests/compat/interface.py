"""Describes the public interface of the infctl that is on `sys.path`, as {section: {subject: [facts]}}.

Run as a script, so that the same code describes a release and the working tree. It therefore finds things through
entry points and by their shape, never by the name of an internal module. A change is compatible if it only adds facts.
"""

import argparse
import contextlib
import dataclasses
import importlib
import inspect
import io
import json
import pkgutil
import re
import sys
import typing
from collections import defaultdict
from pathlib import Path
from unittest import mock

REQUIRES = "requires "  # the one kind of fact that may go, but may not be added to an existing subject
BOUNDS = ("minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "minLength", "maxLength", "minItems")


def breaks(released, current):
    """List what a program written against `released` can no longer rely on."""
    breaking_changes = []
    for subject, facts in released.items():
        if subject not in current:
            breaking_changes.append(f"{subject}: removed")
            continue
        current_facts = current[subject]
        breaking_changes += [
            f"{subject}: lost '{fact}'; has {current_facts}"
            for fact in facts
            if fact not in current_facts and not fact.startswith(REQUIRES)
        ]
        breaking_changes += [
            f"{subject}: now {fact}"
            for fact in current_facts
            if fact.startswith(REQUIRES) and not _was_met(fact, facts)
        ]
    return breaking_changes


def _was_met(requirement, released_facts):
    """A value that met a higher minimum also meets a lower one."""
    prefix = "requires minimum "
    if not requirement.startswith(prefix):
        return requirement in released_facts
    minimums = [float(fact.removeprefix(prefix)) for fact in released_facts if fact.startswith(prefix)]
    return any(minimum >= float(requirement.removeprefix(prefix)) for minimum in minimums)


def capture_self(target, call):
    """Run `call` until it reaches the method `target`, and return that method's `self`."""

    class Reached(BaseException):
        pass

    with mock.patch(target, autospec=True, side_effect=Reached) as method, contextlib.suppress(Reached):
        call()
    return method.call_args.args[0]


def values_in(*packages, pattern=".*"):
    """Return the top-level values of every module in these packages."""
    values_by_id = {}
    for package in map(importlib.import_module, packages):
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            values = vars(importlib.import_module(module.name))
            values_by_id |= {id(value): value for name, value in values.items() if re.fullmatch(pattern, name)}
    return values_by_id.values()


def describe_type(param):
    """Return its choices, and its type as the releases' version of Typer names it."""
    if hasattr(param, "type"):
        return getattr(param.type, "choices", ()), param.type.name
    descriptor = param.type_descriptor
    name = {"bool": "boolean", "Path": "path"}.get(descriptor.item_type.__name__, descriptor.item_type.__name__)
    return descriptor.choices or (), f"{name} range" if descriptor.is_ranged else name


def commands(facts):
    from infctl.cli.entry import run

    def visit(path, command):
        facts[path] = set()
        for position, param in enumerate(p for p in command.params if p.param_type_name == "argument"):
            parameter(path, f"argument {position + 1}", param)
        for param in (p for p in command.params if p.param_type_name == "option"):
            for flag in (*param.opts, *param.secondary_opts):
                parameter(path, flag, param)
        for name in command.list_commands(None) if hasattr(command, "list_commands") else ():
            visit(f"{path} {name}", command.get_command(None, name))

    def parameter(path, name, param):
        own_facts = facts[f"{path} {name}"]
        choices, type_name = describe_type(param)
        own_facts |= {f"choice {getattr(c, 'value', c)}" for c in choices} or {type_name}
        if param.nargs != 1 or param.multiple:
            own_facts.add("repeatable")
        if param.required:
            facts[path].add(REQUIRES + name)
        elif param.default:
            own_facts.add(f"default {getattr(param.default, 'value', param.default)}")

    visit("infctl", capture_self("typer.core.TyperGroup.main", lambda: run(["get"])))


def exit_codes(facts):
    from infctl.cli.entry import run
    from infctl.domain import errors

    with contextlib.redirect_stdout(io.StringIO()) as page:
        run(["help", "exit-codes"])
    facts["infctl help exit-codes"] = set(re.findall(r"^ *(\d+) ", page.getvalue(), re.MULTILINE))
    for name, error in vars(errors).items():
        if isinstance(error, type) and issubclass(error, errors.InfctlError):
            facts[f"infctl.domain.errors.{name}"] = exception(error)


def exception(error):
    fields = {name: getattr(error, name) for name in ("reason", "exit_code", "recoverable")}
    return {f"{name} {value}" for name, value in fields.items()} | {f"is {b.__name__}" for b in error.__mro__[1:-3]}


def daemon_flags(facts):
    from infctl_daemon.gateway.main import main as gateway
    from infctl_daemon.node.main import main as noded

    mains = {"infctl-gateway": gateway, "infctl-noded": noded}
    verbs = [f"{name} {verb}" for name in mains for verb in ("run", "check-config")]
    for line in (*mains, *verbs, "infctl-noded install"):
        program, *argv = line.split()
        parser = capture_self("argparse.ArgumentParser.parse_args", lambda: mains[program](argv))  # noqa: B023
        facts[line] = set()
        for action in parser._actions:
            for name in action.option_strings or ["argument"]:
                own_facts = facts[f"{line} {name}"]
                own_facts |= {f"choice {c}" for c in action.choices or ()} or {"flag" if action.nargs == 0 else "value"}
                if action.required:
                    facts[line].add(REQUIRES + name)
                elif action.default and action.default is not argparse.SUPPRESS:
                    own_facts.add(f"default {action.default}")


def describe_input(facts, path, schema, root, visited_refs=()):
    """Describe a schema for input: it may come to accept more, but never less."""
    own_facts = facts[path]
    if "$ref" in schema and schema["$ref"] not in visited_refs:
        target = root
        for step in schema["$ref"].split("/")[1:]:
            target = target[step]
        describe_input(facts, path, target, root, (*visited_refs, schema["$ref"]))
    for option in (*schema.get("anyOf", ()), *schema.get("oneOf", ()), *schema.get("prefixItems", ())):
        describe_input(facts, path, option, root, visited_refs)
    types = schema.get("type", [])
    own_facts |= {types} if isinstance(types, str) else set(types)
    own_facts |= {f"value {v}" for v in schema.get("enum", [schema["const"]] if "const" in schema else [])}
    own_facts |= {f"{REQUIRES}{bound} {schema[bound]}" for bound in BOUNDS if bound in schema}
    own_facts |= {REQUIRES + name for name in schema.get("required", ())}
    if isinstance(schema.get("default"), str | int | float):
        own_facts.add(f"default {json.dumps(schema['default'])}")
    children = {f".{name}": child for name, child in schema.get("properties", {}).items()}
    for suffix, child in (children | {"[]": schema.get("items"), ".*": schema.get("additionalProperties")}).items():
        if isinstance(child, dict):
            describe_input(facts, path + suffix, child, root, visited_refs)


def configuration(facts):
    from pydantic import BaseModel

    for model in values_in("infctl.config"):
        if isinstance(model, type) and issubclass(model, BaseModel) and "api_version" in model.model_fields:
            schema = model.model_json_schema()
            describe_input(facts, schema["properties"]["kind"]["const"], schema, schema)


def stored_records(facts):
    import msgspec

    for record in values_in("infctl.store"):
        if isinstance(record, type) and "v" in getattr(record, "__struct_fields__", ()):
            schema = msgspec.json.schema(record)
            describe_input(facts, record.__name__, schema, schema)


def recorded_types(facts):
    """Describe the events and effects of the state machines, which INFCTL_RECORD writes under their class names."""
    for union in values_in("infctl.domain", pattern=r"(Group|Member|Health|Drain|Request)(Event|Effect)"):
        for kind in typing.get_args(union):
            facts[kind.__name__] |= {f"field {field.name}" for field in dataclasses.fields(kind)}


def request_bodies(facts):
    import yaml

    (file,) = (root() / "docs").rglob("openapi.yaml")  # tests/hygiene holds it to the gateway's parsers
    api = yaml.safe_load(file.read_text())
    for path, methods in api["paths"].items():
        if "requestBody" in methods.get("post", {}):
            describe_input(facts, path, methods["post"]["requestBody"]["content"]["application/json"]["schema"], api)
    describe_input(
        facts, "error", api["components"]["schemas"]["Error"]["properties"]["error"]["properties"]["type"], api
    )


def json_output(facts):
    """Describe schemas for output: a field stays, and its type may not change in either direction."""

    def shape(schema):
        if "$ref" in schema:
            return schema["$ref"].rpartition("/")[2]
        if "anyOf" in schema:
            return "|".join(sorted(map(shape, schema["anyOf"])))
        inner = schema.get("items") or schema.get("additionalProperties")
        return schema.get("type", "enum" if "enum" in schema else "any") + (f"<{shape(inner)}>" if inner else "")

    def visit(subject, schema):
        for option in schema.get("anyOf", [schema]):
            facts[subject] |= {f"value {v}" for v in option.get("enum", ())}
        facts[subject].add(shape(schema))
        # lists and watches hold only the kinds that were asked for, so an older program never meets these
        facts[subject].add(shape(schema).replace("|Verdict", "").replace("|Model|", "|"))
        for name, child in schema.get("properties", {}).items():
            visit(f"{subject}.{name}", child)
        for name in schema.get("required", ()):
            facts[f"{subject}.{name}"].add("always")

    for file in (root() / "infctl").rglob("schemas/*.json"):
        if file.name != "drill.json":  # an input, described with the configuration
            schema = json.loads(file.read_text())
            visit(file.name, schema)
            for name, definition in schema["$defs"].items():
                visit(name, definition)


def sdk(facts):
    import infctl.sdk

    def signature(subject, function):
        own_facts = facts[subject]
        own_facts.add("async" if inspect.iscoroutinefunction(function) else "sync")
        for position, param in enumerate(inspect.signature(function).parameters.values()):
            if param.kind in (param.VAR_POSITIONAL, param.VAR_KEYWORD):
                own_facts.add(param.kind.description)
            elif param.name != "self":
                own_facts.add(param.name if param.kind is param.KEYWORD_ONLY else f"{param.name} at {position}")
                own_facts.add(
                    REQUIRES + param.name if param.default is param.empty else f"{param.name}={param.default!r}"
                )

    for name in infctl.sdk.__all__:
        exported = getattr(infctl.sdk, name)
        facts[name] = set()
        if not isinstance(exported, type):
            continue
        if issubclass(exported, Exception):
            facts[name] = exception(exported)
        if dataclasses.is_dataclass(exported):
            facts[name] = {f"field {field.name}" for field in dataclasses.fields(exported)}
        for member, value in inspect.getmembers(exported):
            if member == "__init__" and name.endswith("Stream"):
                continue  # only a client creates streams
            if not member.startswith("_") or re.fullmatch("__(init|a?iter|a?enter|a?exit)__", member):
                if inspect.isfunction(value):
                    signature(f"{name}.{member}", value)
                elif not hasattr(Exception, member):
                    facts[name].add(f"attribute {member}")


def metrics(facts):
    for value in values_in("infctl_daemon.gateway", "infctl_daemon.node", "infctl_daemon.runtime"):
        if hasattr(type(value), "counter") and hasattr(type(value), "gauge"):
            for metric in value:
                name, kind, _help, labels, values, *_ = dataclasses.astuple(metric)
                facts[name] = {str(kind), f"labels {','.join(sorted(labels))}"}
                facts[name] |= {
                    f"{label}={v}" for label, label_values in zip(labels, values, strict=True) for v in label_values
                }


def names_in_source(facts):
    """Collect headers and environment variables, including those that only our own processes exchange."""
    files = [file for top in ("infctl", "daemon/infctl_daemon") for file in (root() / top).rglob("*.py")]
    source = "".join(map(Path.read_text, files))
    for name in re.findall(r'"(x-infctl-[a-z-]+|INFCTL_[A-Z_]+)"', source):
        facts[name] = set()


def root():
    import infctl

    return Path(infctl.__file__).parents[1]


SECTIONS = (
    commands, exit_codes, daemon_flags, json_output, request_bodies, sdk, configuration, metrics, names_in_source,
    stored_records, recorded_types,
)  # fmt: skip

if __name__ == "__main__":
    described = {}
    for section in SECTIONS:
        section(facts := defaultdict(set))
        described[section.__name__] = {subject: sorted(facts[subject]) for subject in sorted(facts)}
    json.dump(described, sys.stdout)
