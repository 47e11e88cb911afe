"""The API keys file: parsing, validation errors and adding keys."""

import hashlib
import os
from pathlib import Path

import pytest

from infctl.config.security.api_keys import load_keys, read_keys
from infctl.config.security.api_keys_edit import PREFIX, add_entry, new_key, parse_changes, parse_secret
from infctl.config.validation.yaml_source import read_file
from infctl.domain.errors import ConfigError, InfctlError

DIGEST = "ab" * 32
FILE = f"""\
apiVersion: infctl/v1
kind: ApiKeys
keys:
  # two keys of one principal, while one replaces the other
  - name: amy
    sha256: {DIGEST}
    expires: 2027-01-31
  - name: amy
    sha256: {"cd" * 32}
    operator: true
    requestsPerMinute: 60
    tokensPerMinute: 1000
    concurrent: 4
    models: [tiny]
  - name: gw-02   # by certificate
"""


def test_entry_has_principal_and_limits() -> None:
    old, new, certificate = read_keys(FILE, "keys.yaml")
    assert (old.name, old.digest, old.operator) == ("amy", bytes.fromhex(DIGEST), False)
    last_moment = 1801353600.0  # 2027-01-31T00:00:00Z
    assert not old.expired(last_moment - 1) and old.expired(last_moment)
    assert not old.limits.requests_per_minute and old.limits.allows("any")
    assert new.operator and (new.limits.requests_per_minute, new.limits.concurrent) == (60, 4)
    assert new.limits.allows("tiny") and not new.limits.allows("other") and not new.expired(1e12)
    assert (certificate.name, certificate.digest) == ("gw-02", b"")


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ("- {name: a, sha256: abc}", r":2: keys\[0\]\.sha256"),
        ("- {name: a, key: secret}", r"keys\[0\]\.key: unknown key"),
        ("- {name: Amy B}", "not a valid name"),
        ("- {name: anyone}", "reserved for anonymous clients"),
        ("- {name: a, expires: soon}", "expected a time like"),
        ("- {name: a, concurrent: -1}", "concurrent"),
        (f"- {{name: a, sha256: {DIGEST}}}\n- {{name: b, sha256: {DIGEST}}}", r"already has an entry: keys\[0\]"),
        ("- {name: a}\n- {name: a}", "certificate of a already has an entry"),
    ],
)
def test_invalid_entry_is_refused(wrong: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        read_keys(f"keys:\n{wrong}\n", "keys.yaml")


@pytest.mark.parametrize("wrong", ["sk-infctl-secret", "123456789012"])
def test_invalid_digest_is_not_echoed(wrong: str) -> None:
    with pytest.raises(ConfigError) as caught:
        read_keys(f"keys: [{{name: a, sha256: {wrong}}}]", "keys.yaml")
    assert wrong not in str(caught.value) and "sha256 of a key" in str(caught.value)


def test_expiry_at_epoch_counts_as_expired() -> None:
    (key,) = read_keys("keys: [{name: a, expires: 1970-01-01}]", "keys.yaml")
    assert key.expired(1e9)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root may give files away")
def test_adding_key_keeps_group_and_mode(tmp_path: Path) -> None:
    file = tmp_path / "keys.yaml"
    file.write_text(FILE)
    os.chown(file, 0, 12345)
    file.chmod(0o640)
    add_entry(file, new_key("bob").entry)
    assert (file.stat().st_gid, file.stat().st_mode & 0o777) == (12345, 0o640)


def test_the_example_is_right() -> None:
    keys = load_keys(Path(__file__).parents[4] / "configs" / "keys.example.yaml").keys
    assert [key.name for key in keys] == ["search", "oncall", "batch.example"]


def test_a_file_that_everybody_can_write_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "keys.yaml"
    file.write_text(FILE)
    file.chmod(0o646)
    with pytest.raises(ConfigError, match="world-writable"):
        load_keys(file)
    file.chmod(0o640)
    assert len(load_keys(file).keys) == 3


def test_new_key_is_appended_as_digest(tmp_path: Path) -> None:
    file = tmp_path / "keys.yaml"
    first = new_key("bob")
    second = new_key("bob", operator=True, expires="2027-01-31T12:00:00Z")
    add_entry(file, first.entry)
    add_entry(file, second.entry)
    assert [key.digest for key in load_keys(file).api_keys()] == [
        hashlib.sha256(generated.key.encode()).digest() for generated in (first, second)
    ]
    assert first.key.startswith(PREFIX) and first.key not in file.read_text()

    file.write_text(FILE)
    file.chmod(0o640)
    add_entry(file, first.entry)
    assert file.read_text().startswith(FILE), "with its comments"
    assert [key.name for key in load_keys(file).api_keys()] == ["amy", "amy", "gw-02", "bob"]
    assert file.stat().st_mode & 0o777 == 0o640


@pytest.mark.parametrize(
    "text", ["keys: [{name: a}]\n", "keys: []\n", "keys:\n- name: a\nkind: ApiKeys\n", "keys: 3\n"]
)
def test_unsupported_layout_is_left_unchanged(tmp_path: Path, text: str) -> None:
    file = tmp_path / "keys.yaml"
    file.write_text(text)
    with pytest.raises(InfctlError):
        add_entry(file, new_key("bob").entry)
    assert file.read_text() == text


@pytest.mark.parametrize("secret", ["sk-proj-a_B", "123456", "c2VjcmV0a2V5==", "monkey==", "a:b#c", "pass phrase"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_an_imported_key_is_hashed_as_clients_send_it(tmp_path: Path, secret: str, encoding: str) -> None:
    (tmp_path / "key").write_bytes(f"{secret}\r\n".encode(encoding))
    imported = new_key("amy", secret=parse_secret(read_file(tmp_path / "key"), "key"))
    assert imported.fields["sha256"] == hashlib.sha256(secret.encode()).hexdigest()


@pytest.mark.parametrize(
    "text",
    ["\n", "hush\nhush", "hush\u200b", "hush" * 3000, "export API_KEY=hush", "api-key: hush", "Bearer hush", '"hush"'],
    ids=lambda text: ascii(text[:20]),
)
def test_a_file_with_more_or_less_than_a_key_is_refused(text: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_secret(text, "key")
    assert "hush" not in str(caught.value)


@pytest.mark.parametrize(
    ("settings", "removals", "message"),
    [
        ([], [], "nothing to change"),
        (["concurent=2"], [], "did you mean concurrent"),
        (["concurrent="], [], "not FIELD=VALUE"),
        (["concurrent=-1"], [], "--set: concurrent"),
        (["models=a"], [], r"write \[a, b\]"),
        ([f"sha256={DIGEST}"], [], "unknown field"),
        ([], ["name"], "unknown field"),
        (["weight=2"], ["weight"], "both set and unset"),
    ],
)
def test_an_invalid_change_is_refused(settings: list[str], removals: list[str], message: str) -> None:
    with pytest.raises(InfctlError, match=message):
        parse_changes(settings, removals)
