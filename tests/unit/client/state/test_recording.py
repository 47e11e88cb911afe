"""A recording replays the recorded state and contains no secrets; other files are rejected."""

import json
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import pytest

from infctl.client.state.recording import Recorder, Recording, apply
from infctl.domain.errors import ConfigError
from infctl.store.codec import encode
from infctl.store.records.cluster import GroupSpec, RoleSpec, StreamRecord
from infctl.store.records.controller import PoolRevision, PoolStatus
from infctl.view.state.snapshot import Snapshot

AT = datetime(2026, 1, 2, tzinfo=UTC)


def stream(committed: int) -> bytes:
    return encode(StreamRecord(stream="r1", owner="gw", term=1, attempt=1, state="DECODING", committed=committed))


def write_recording(path: Path) -> Recorder:
    recorder = Recorder(path, "c", "context x")
    spec = GroupSpec(name="a", pool="p", node="n", model_path="/m", max_running=1, max_queued=1,
                     env={"HF_TOKEN": "very-secret"})  # fmt: skip
    recorder.tap(("groups", "a", "spec"), encode(spec))
    earlier = PoolRevision(number=1, template_hash="t", roles={"unified": RoleSpec(replicas=1, template=spec)})
    recorder.tap(("pools", "p", "status"), encode(PoolStatus(pool="p", state="failed", history=[earlier])))
    recorder.tap(("streams", "r1"), stream(1))
    recorder.tap(("streams", "broken"), b"\xff{")
    recorder.mark(AT, 7, "", ("events",))
    recorder.mark(AT, 7, "", ("events",))
    recorder.tap(("streams", "r1"), stream(5))
    recorder.tap(("streams", "r2"), stream(6))
    recorder.tap(("streams", "r2"), None)
    recorder.mark(AT, 8, "", ())
    recorder.tap(("streams",), None)
    recorder.mark(AT, 9, "no quorum", ())
    recorder.close()
    return recorder


def test_replay_restores_state_without_secrets(tmp_path: Path) -> None:
    write_recording(tmp_path / "tape")
    assert b"very-secret" not in (tmp_path / "tape").read_bytes()
    snapshot = Snapshot()
    states = []
    with closing(Recording(tmp_path / "tape")) as recording:
        assert (recording.head.cluster, recording.head.origin) == ("c", "context x")
        for frame in recording.frames():
            changed = apply(snapshot, frame)
            tokens = {name: record.committed for name, record in snapshot.streams.items()}
            states.append((frame.away, frame.missing, snapshot.revision, tokens, changed))
    assert [state[:4] for state in states] == [
        ("", ("events",), 7, {"r1": 1}),
        ("", (), 8, {"r1": 5}),
        ("no quorum", (), 9, {}),
    ]
    assert states[0][4] == {("groups", "a", "spec"), ("pools", "p", "status"), ("streams", "r1")}
    assert snapshot.groups["a"].model_path == "/m"
    assert snapshot.pool_status["p"].history[0].number == 1


@pytest.mark.parametrize("text", ["", "{}\n", "no json\n", '{"apiVersion": "infctl/v2", "kind": "Tape"}\n'])
def test_another_file_is_refused(tmp_path: Path, text: str) -> None:
    path = tmp_path / "file"
    path.write_text(text)
    with pytest.raises(ConfigError, match="line 1: not a recording"):
        Recording(path)


def test_a_broken_line_is_named(tmp_path: Path) -> None:
    write_recording(tmp_path / "tape")
    lines = (tmp_path / "tape").read_text().splitlines()
    (tmp_path / "tape").write_text("\n".join([*lines[:2], lines[2][: len(lines[2]) // 2]]))
    with closing(Recording(tmp_path / "tape")) as recording:
        frames = recording.frames()
        assert json.loads(lines[1])["revision"] == next(frames).revision
        with pytest.raises(ConfigError, match="line 3"):
            next(frames)


def test_missing_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="No such file"):
        Recording(tmp_path / "nothing")
