"""CLI contexts: which cluster to connect to. Every command reads them, so this module must stay cheap to import.

current = "dev"
[contexts.dev]
endpoints = ["127.0.0.1:2379"]
cluster = "default"
ca = "etcd-ca.pem"          # TLS, with cert, key and server_name; paths are relative to this file
read_token_file = "token"   # for the daemons' read-only APIs, if they require one
user, password_file         # if etcd authenticates by password instead of certificate
protected = true            # changes need extra confirmation and a reason
"""

import os
import tomllib
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path

from infctl.config import context_edit as edit
from infctl.config.replace_file import replace_file
from infctl.config.security.tls_files import from_settings, missing_half
from infctl.domain.errors import ConfigError, UsageError
from infctl.ports.login import PasswordLogin
from infctl.ports.tls import TlsFiles

_LOGIN_KEYS = ("user", "password_file")
_TLS_KEYS = ("ca", "cert", "key", "server_name")


@dataclass(frozen=True, slots=True)
class Context:
    name: str
    endpoints: tuple[str, ...] = ()
    cluster: str = "default"
    tls: TlsFiles | None = None
    read_token_file: Path | None = None
    protected: bool = False
    login: PasswordLogin | None = None

    @property
    def table(self) -> dict[str, edit.Value]:
        """The context's TOML table, in file order."""
        table: dict[str, edit.Value] = {"endpoints": list(self.endpoints), "cluster": self.cluster}
        if self.tls:
            table |= {key: str(value) for key in _TLS_KEYS if (value := getattr(self.tls, key))}
        if self.read_token_file:
            table["read_token_file"] = str(self.read_token_file)
        if self.login:
            table |= {"user": self.login.user, "password_file": str(self.login.password_file)}
        if self.protected:
            table["protected"] = True
        return table


@dataclass(frozen=True, slots=True)
class Contexts:
    """The contexts file; `current` is "" if none is selected."""

    path: Path
    current: str = ""
    contexts: dict[str, Context] = field(default_factory=dict)

    @property
    def default(self) -> str:
        """The context that commands use: in a Slurm job that serves a model, its own."""
        job = job_context()
        return job if job in self.contexts else self.current


def job_context() -> str:
    """Return the name under which `infctl serve` saves the context of this Slurm job, or "" outside a job."""
    job_id = os.environ.get("SLURM_JOB_ID")
    return f"job-{job_id}@{os.uname().nodename}" if job_id else ""


def config_home() -> Path:
    base = os.environ.get("XDG_CONFIG_HOME") or os.path.join(os.path.expanduser("~"), ".config")
    return Path(base) / "infctl"


def logins_home() -> Path:
    """`infctl login` keeps a folder here for each of its contexts."""
    return config_home() / "logins"


def state_home() -> Path:
    base = os.environ.get("XDG_STATE_HOME") or os.path.join(os.path.expanduser("~"), ".local", "state")
    return Path(base) / "infctl"


def cache_home() -> Path:
    base = os.environ.get("XDG_CACHE_HOME") or os.path.join(os.path.expanduser("~"), ".cache")
    return Path(base) / "infctl"


def load_contexts(path: Path | None = None) -> Contexts:
    """Load the contexts file; a missing one is empty. Raises ConfigError."""
    path = path or config_home() / "config.toml"
    try:
        return _parse(path.read_text(encoding="utf-8"), path)
    except FileNotFoundError, NotADirectoryError:
        return Contexts(path)
    except UnicodeDecodeError as error:
        raise ConfigError(f"{path}: not valid TOML: {error}") from None
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror or error}") from None


def _parse(text: str, path: Path) -> Contexts:
    """Parse the contexts. Raises ConfigError listing every problem."""
    try:
        data = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{path}: not valid TOML: {error}") from None
    problems: list[str] = []
    contexts: dict[str, Context] = {}
    current = data.get("current", "")
    for key in sorted(set(data) - {"current", "contexts"}):
        problems.append(f"{path}: {key}: unknown key")
    table = data.get("contexts", {})
    if not isinstance(table, dict):
        problems.append(f"{path}: contexts: expected tables [contexts.NAME]")
        table = {}
    for name, settings in table.items():
        context = _parse_context(path, name, settings, problems)
        if context is not None:
            contexts[name] = context
    if not isinstance(current, str) or (current and current not in table):
        known = ", ".join(sorted(table)) or "none"
        problems.append(f"{path}: current: no context {current!r} (known: {known})")
    if problems:
        raise ConfigError("\n".join(problems))
    return Contexts(path, current, contexts)


def _parse_context(path: Path, name: str, settings: object, problems: list[str]) -> Context | None:
    if not isinstance(settings, dict):
        problems.append(f"{path}: contexts.{name}: expected a table")
        return None
    for key in sorted(
        set(settings) - {"endpoints", "cluster", "read_token_file", "protected", *_LOGIN_KEYS, *_TLS_KEYS}
    ):
        problems.append(f"{path}: contexts.{name}.{key}: unknown key")
    endpoints = settings.get("endpoints", [])
    cluster = settings.get("cluster", "default")
    if not isinstance(endpoints, list) or not all(isinstance(e, str) and e for e in endpoints):
        problems.append(f"{path}: contexts.{name}.endpoints: expected a list of host:port")
        return None
    if not isinstance(cluster, str):
        problems.append(f"{path}: contexts.{name}.cluster: expected a name")
        return None
    protected = settings.get("protected", False)
    if not isinstance(protected, bool):
        problems.append(f"{path}: contexts.{name}.protected: expected true or false")
        return None
    keys = (*_TLS_KEYS, *_LOGIN_KEYS, "read_token_file")
    values = [settings.get(key, "") for key in keys]
    *tls_values, user, password, token = values
    if invalid_keys := [k for k, value in zip(keys, values, strict=True) if not isinstance(value, str)]:
        problems.extend(f"{path}: contexts.{name}.{key}: expected a string" for key in invalid_keys)
        return None
    if problem := missing_half(settings.get("cert"), settings.get("key")):
        problems.append(f"{path}: contexts.{name}: {problem}")
        return None
    if bool(user) != bool(password):
        problems.append(f"{path}: contexts.{name}: user and password_file must be set together")
        return None

    def resolve_path(text: str) -> Path:
        return Path(os.path.abspath(path.parent / os.path.expanduser(text)))

    login = PasswordLogin(user, resolve_path(password)) if user else None
    token_file = resolve_path(token) if token else None
    return Context(
        name=name,
        endpoints=tuple(endpoints),
        cluster=cluster,
        tls=from_settings(tls_values, folder=path.parent),
        read_token_file=token_file,
        protected=protected,
        login=login,
    )


def save_context(context: Context, *, make_current: bool, path: Path | None = None) -> Path:
    """Add or replace one context."""
    stored = load_contexts(path)
    current = context.name if make_current or not stored.current else stored.current

    def change(text: str) -> str:
        text = edit.set_context(text, context.name, context.table)
        return edit.set_current(text, current)

    _write(replace(stored, current=current, contexts={**stored.contexts, context.name: context}), change)
    return stored.path


def use_context(name: str, path: Path | None = None) -> bool:
    """Select a context; return False if it was already current. Raises UsageError if it does not exist."""
    stored = load_contexts(path)
    if name not in stored.contexts:
        raise unknown_context(name, stored)
    if name == stored.current:
        return False
    _write(replace(stored, current=name), lambda text: edit.set_current(text, name))
    return True


def unknown_context(name: str, stored: Contexts) -> UsageError:
    """Build the error for an unknown context, listing the known ones."""
    known = ", ".join(sorted(stored.contexts)) or "none"
    return UsageError(f"no context {name!r} in {stored.path}", reason="NoContext", hint=f"known contexts: {known}")


def remove_context(name: str, path: Path | None = None) -> bool:
    """Remove a context; return False if it does not exist."""
    stored = load_contexts(path)
    if name not in stored.contexts:
        return False
    contexts = {k: v for k, v in stored.contexts.items() if k != name}
    current = "" if stored.current == name else stored.current
    _write(
        replace(stored, current=current, contexts=contexts),
        lambda text: edit.set_current(edit.drop_context(text, name), current),
    )
    return True


def text_of(contexts: Contexts) -> str:
    """Serialise the whole file."""
    text = edit.set_current("", contexts.current)
    for name, context in sorted(contexts.contexts.items()):
        text = edit.set_context(text, name, context.table)
    return text


def _write(wanted: Contexts, change: Callable[[str], str]) -> None:
    """Edit the existing text; if the result does not parse to `wanted`, rewrite the whole file."""
    path = Path(os.path.realpath(wanted.path))
    try:
        text = change(path.read_text(encoding="utf-8"))
    except FileNotFoundError, NotADirectoryError:
        text = change("")
    replace_file(path, text if _parses_to(text, wanted) else text_of(wanted))


def _parses_to(text: str, wanted: Contexts) -> bool:
    try:
        return _parse(text, wanted.path) == wanted
    except ConfigError:
        return False
