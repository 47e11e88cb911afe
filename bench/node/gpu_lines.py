"""Measures kernel log throughput: for the parser alone, and from raw records as a daemon reads them."""

import random
import re
import statistics
import time
from collections.abc import Callable, Sequence
from typing import Any

from infctl.domain.gpu.kernel.parse import concerns_gpu, parse, parse_message
from infctl.domain.gpu.kernel.record import split_record
from tests.support.gpu.kernel_lines import samples

_MESSAGE_START = re.compile(r"NVRM: |nvidia-nvswitch\d+: SXid ")
_ADDRESS = re.compile(r"PCI:[0-9a-f]{4}:[0-9a-f]{2}")
_PID = re.compile(r"pid=\d+")
_HEX = re.compile(r"0x[0-9a-f]{5,}")
_ORDINARY = (
    "usb 1-{n}: new high-speed USB device number {m} using xhci_hcd",
    "audit: type=1400 audit({m}.{n}:{m}): apparmor=\"STATUS\" operation=\"profile_load\" name=\"snap.{n}\" pid={m}",
    "nvme nvme{n}: Shutdown timeout set to {m} seconds",
    "mlx5_core 0000:{n:02x}:00.0 eth{n}: Link up, {m} packets",
    "EXT4-fs (nvme{n}n1p{n}): mounted filesystem with ordered data mode. Quota mode: none. {m}",
    "systemd[1]: Started session-{m}.scope - Session {m} of User u{n}.",
    "docker0: port {n}(veth{m:x}) entered forwarding state",
    "TCP: request_sock_TCP: Possible SYN flooding on port {m}. Sending cookies.  Check SNMP counters {n}.",
)  # fmt: skip


def _forms() -> list[str]:
    """Return the sample GPU messages from the kernel, without their log prefixes."""
    messages = []
    for line, parts in samples():
        begins = _MESSAGE_START.search(line)
        if begins is not None and parts["kind"] not in (None, "user_injected"):
            messages.append(line[begins.start() :])
    return messages


def xid_only(count: int) -> list[str]:
    """Generate lines in every known format, with random values, from eight GPUs."""
    rng = random.Random(1)
    forms = _forms()

    def randomize(text: str) -> str:
        text = _ADDRESS.sub(f"PCI:0000:{16 + rng.randrange(8):02x}", text)
        text = _PID.sub(f"pid={rng.randrange(1, 4_000_000)}", text)
        return _HEX.sub(lambda m: f"0x{rng.getrandbits(4 * len(m[0]) - 8):0{len(m[0]) - 2}x}", text)

    return [randomize(forms[number % len(forms)]) for number in range(count)]


def mixed(count: int) -> list[str]:
    """Generate lines of which a quarter concern a GPU."""
    rng = random.Random(2)
    gpu_lines = xid_only(count // 4)
    plain = [
        rng.choice(_ORDINARY).format(n=rng.randrange(1, 9), m=rng.randrange(10_000))
        for _ in range(count - len(gpu_lines))
    ]
    lines = [*gpu_lines, *plain]
    rng.shuffle(lines)
    return lines


def storm(count: int) -> list[str]:
    """Generate the lines of a faulting CUDA kernel: one Xid 13 per warp."""
    rng = random.Random(3)
    return [
        f"NVRM: Xid (PCI:0000:10:00): 13, pid=4242, name=sglang::schedul, Graphics SM Warp Exception on "
        f"(GPC {rng.randrange(8)}, TPC {rng.randrange(9)}, SM {rng.randrange(2)}): Out Of Range Address"
        for _ in range(count)
    ]


def parser(*, quick: bool) -> dict[str, dict[str, Any]]:
    """Measure the median lines per CPU second. `of_gpus` counts the lines recognised as GPU messages."""
    count, rounds = (20_000, 3) if quick else (100_000, 5)
    results = {}
    for name, make in (("mixed", mixed), ("xid-only", xid_only), ("xid-13-storm", storm)):
        lines = make(count)
        raw = [f"4,{seq},{10**9 + seq},-;{line}\n".encode() for seq, line in enumerate(lines)]
        matches, per_s = _rounds(_parse, lines, rounds)
        raw_matches, raw_per_s = _rounds(_records, raw, rounds)
        results[name] = {
            "lines": count,
            "of_gpus": matches,
            "of_gpus_in_records": raw_matches,
            "lines_per_s": per_s,
            "records_per_s": raw_per_s,
        }
    return results


def _rounds(work: Callable[[Any], int], lines: Sequence[Any], rounds: int) -> tuple[int, int]:
    matches = 0
    rates = []
    for _ in range(rounds):
        began = time.process_time()
        matches = work(lines)
        rates.append(len(lines) / (time.process_time() - began))
    return matches, round(statistics.median(rates))


def _parse(lines: list[str]) -> int:
    return sum(parse(line) is not None for line in lines)


def _records(lines: list[bytes]) -> int:
    matches = 0
    for raw in lines:
        if concerns_gpu(raw):
            record = split_record(raw)
            matches += record is not None and parse_message(record.text) is not None
    return matches
