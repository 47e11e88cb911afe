"""The line protocol between the NVML child and its parent."""

import pytest

from infctl.domain.gpu.events import DeviceEvent
from infctl.domain.gpu.sample import GpuSample, NodeSample, Owner
from infctl_daemon.gpu.nvml.protocol import (
    BadLine,
    EventLine,
    EventsLine,
    InitLine,
    Line,
    QuietCommand,
    SampleCommand,
    SampleLine,
    command,
    decode,
    encode,
    quiet_line,
    sample_request_line,
)

GPU = GpuSample(0, "00000000:10:00", owners=(Owner(7, None),), missing={"power": "NOT_SUPPORTED"})


@pytest.mark.parametrize(
    "line",
    [
        InitLine(18, "other versions"),
        SampleLine(NodeSample(1.5, gpus=(GPU,)), asks=3),
        EventLine(DeviceEvent(8, 2.0, "00000000:10:00", xid=79, count=2)),
        EventsLine(False, "TIMEOUT"),
    ],
)
def test_line_round_trip(line: Line) -> None:
    raw = encode(line)
    assert raw.endswith(b"\n") and raw.count(b"\n") == 1
    assert decode(raw) == line


@pytest.mark.parametrize(
    "raw", [b"", b"{}", b"NVRM: hello", b'{"kind":"sample"}', b'{"kind":"kind"}', b"\xff\xfe", b"[" * 5000, b"null"]
)
def test_bad_line_is_refused(raw: bytes) -> None:
    with pytest.raises(BadLine) as caught:
        decode(raw)
    assert len(str(caught.value)) < 600


def test_command_round_trip() -> None:
    assert command(sample_request_line(["00000000:10:00", "0000:11:00.0"]).strip()) == SampleCommand(
        ("00000000:10:00", "00000000:11:00")
    )
    assert command(quiet_line("00000000:10:00", 2.5).strip()) == QuietCommand("00000000:10:00", 2.5)
    for raw in (b"", b"quiet", b"quiet x 1", b"quiet 0:10:0 nan", b"quiet 0000:10:00 often", b"stop", b"\xff"):
        assert command(raw) is None
    assert command(b"ask nonsense") == SampleCommand()
