"""The list of the people who may use the read APIs of a host from `infctl cluster init` or `join` (ADR 44)."""

from pathlib import Path

import msgspec

from infctl.domain.errors import ConfigError

PEOPLE_FILE = "people.json"
_AGENT_FILE = "cluster.json"  # there from the first step of a host's setup


class Person(msgspec.Struct, frozen=True, kw_only=True):
    """`subject` is `user/NAME`, or `node/NAME` for root on a control host."""

    subject: str
    is_viewer: bool


People = dict[str, Person]  # by the CN of their certificates


def find_cluster_folder(*files: Path | None) -> Path | None:
    """Return the folder of these files that `infctl cluster` manages, or None in a manual setup."""
    return next((file.parent for file in files if file and file.with_name(_AGENT_FILE).exists()), None)


def read_people(path: Path) -> People:
    """Return nobody until the agent has written the file. Raises ConfigError."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=People)
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        raise ConfigError(f"{path}: {error}", hint="see journalctl -u infctl-cluster") from None
