"""Reads this host's settings and the journals of its services for a support bundle.

Invariants: only the daemons' own YAML files are copied, without their comments; files with secrets are read only to
remove those from the rest; fields of a log line that can quote a request are dropped.
"""

import contextlib
import json
import re
import subprocess
from pathlib import Path
from typing import Any

import msgspec
import yaml

from infctl.domain.redaction import REDACTED, Redactor

FOLDER = Path("/etc/infctl")
UNITS = ("infctl-noded", "infctl-gateway", "infctl-cluster", "etcd")
JOURNAL_LINES = 2000  # of each unit; the daemon redacts them while it supervises engines
_JOURNAL_SECONDS = 3.0  # so that all units together answer within the 15 s that a client waits
_SETTINGS = ("node*.yaml", "gateway*.yaml")  # not keys.yaml, which is a copy of etcd's `access/keys/`
_SECRETS = ("*.token", "*.password", "api.key", "tokens", "settings/**/*")
_ETCD_QUOTES = ("request", "request content", "response")  # of a slow or failed call
_FRAME = re.compile(r'^  File ".*\n(?:    .*\n)*[\w.]*', re.MULTILINE)  # after the last one comes the error's type


class HostFiles(msgspec.Struct, kw_only=True):
    """`settings` are by file name and `journals` by unit. `missing` says what could not be read."""

    settings: dict[str, Any] = {}
    journals: dict[str, list[str]] = {}
    missing: list[str] = []


def list_settings() -> list[Path]:
    """A host that has none runs no services of ours."""
    return sorted(path for pattern in _SETTINGS for path in FOLDER.glob(pattern))


def read_host_files() -> HostFiles:
    """Blocks for up to 12 s."""
    files = HostFiles()
    redactor = Redactor(_read_secrets(), keep_addresses=True)
    for path in list_settings():
        try:
            document = yaml.safe_load(path.read_bytes())
        except OSError as error:
            files.missing.append(f"{path}: {error.strerror}")
        except yaml.YAMLError, ValueError:  # the message would quote the file
            files.missing.append(f"{path}: it is not valid YAML")
        else:
            if isinstance(document, dict) and "keys" not in document:  # `keysFile` may have any name
                files.settings[path.name] = _redact_strings(document, redactor)
    for unit in UNITS:
        try:
            text = _read_journal(unit)
        except OSError as error:
            files.missing.append(f"the journal of {unit}: {error.strerror or error}")
        else:
            if text:
                lines = (_redact_entry(line, redactor) for line in text.split("\n") if "/access/" not in line)
                files.journals[unit] = redactor.engine_log("\n".join(lines)).split("\n")
    return files


def _read_secrets() -> list[str]:
    secrets = []
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        secrets.append(str(json.loads((FOLDER / "cluster.json").read_bytes())["secret"]))
    for pattern in _SECRETS:
        with contextlib.suppress(OSError):
            for path in set(FOLDER.glob(pattern)) - set(FOLDER.glob("settings/*/*.yaml")):  # copies for a validation
                with contextlib.suppress(OSError):
                    text = path.read_text(errors="replace")
                    secrets += [text.strip(), *text.split()]
    return secrets


def _read_journal(unit: str) -> str:
    """Return "" for a unit that has never run here. Raises OSError."""
    argv = ["journalctl", "--system", f"--unit={unit}", f"--lines={JOURNAL_LINES}", "--output=short-iso-precise"]
    argv += ["--utc", "--all", "--quiet", "--no-pager"]
    try:
        done = subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, timeout=_JOURNAL_SECONDS)
    except subprocess.TimeoutExpired:
        raise OSError(f"journalctl did not finish within {_JOURNAL_SECONDS:g} s") from None
    if done.returncode:
        raise OSError(done.stderr.decode(errors="replace").strip()[-200:] or "journalctl failed")
    return done.stdout.decode(errors="replace").rstrip("\n")


def _redact_entry(line: str, redactor: Redactor) -> str:
    """Redact the fields of a JSON message one by one, because its escapes would hide their text from the patterns."""
    head, brace, rest = line.partition(": {")
    if not brace:
        return line
    try:
        fields = json.loads("{" + rest)
    except ValueError, RecursionError:  # the journal has cut a long line
        return f"{head}: {REDACTED}"
    if "caller" in fields:  # only etcd's lines have it
        fields |= {name: REDACTED for name in _ETCD_QUOTES if name in fields}
    if fields.get("event") == "worker.rests":
        fields["why"] = REDACTED  # the engine's error message
    if "exception" in fields:  # its message may quote any input
        fields["exception"] = "".join(_FRAME.findall(str(fields["exception"])))
    return f"{head}: {json.dumps(_redact_strings(fields, redactor), ensure_ascii=False)}"


def _redact_strings(value: Any, redactor: Redactor) -> Any:
    if isinstance(value, dict):
        return {str(name): _redact_strings(inner, redactor) for name, inner in value.items()}
    if isinstance(value, list):
        return [_redact_strings(inner, redactor) for inner in value]
    return value if value is None or isinstance(value, int | float) else redactor.engine_log(str(value))
