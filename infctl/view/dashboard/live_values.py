"""Live values polled from gateways and daemons for the rows on screen.

Values expire, so a stale one is shown as unknown.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from infctl.view.documents.build import Doc
from infctl.view.gpu.sample import LiveGpus
from infctl.view.state.snapshot import Snapshot

MAX_AGE_SECONDS = 5.0  # seconds: a few missed polls


@dataclass(frozen=True, slots=True)
class StreamSample:
    """A stream's committed token count, and its tokens per second since the previous sample."""

    committed: int
    at: float
    rate: float | None = None


class LiveValues:
    """The latest samples. `now` is always in monotonic seconds."""

    def __init__(self) -> None:
        self._streams: dict[str, StreamSample] = {}
        self._gpus: dict[str, tuple[float, LiveGpus]] = {}

    def take_streams(self, committed: Mapping[str, int], now: float) -> None:
        """Replace all stream samples."""
        samples = {}
        for name, count in committed.items():
            before = self._streams.get(name)
            rate = None
            if before is not None and now > before.at:
                rate = (count - before.committed) / (now - before.at)
            samples[name] = StreamSample(count, now, rate)
        self._streams = samples

    def take_gpus(self, samples: Mapping[str, LiveGpus], now: float) -> None:
        self._gpus = {node: (now, live) for node, live in samples.items()}

    def with_live_values(self, snapshot: Snapshot, document: Doc, now: float) -> Doc:
        """Return the document with a `live` field added for streams and GPUs."""
        kind = document["kind"]
        status = document["status"]
        if kind == "Stream":
            registered = snapshot.generations.get(status["group"] or "")
            sample = self._streams.get(document["metadata"]["name"])
            fresh = sample if sample is not None and now - sample.at < MAX_AGE_SECONDS else None
            generation = registered.generation if registered and registered.launch == status["launch"] else None
            return {
                **document,
                "live": {
                    "generation": generation,
                    "committed": fresh.committed if fresh else None,
                    "rate": fresh.rate if fresh else None,
                },
            }
        if kind == "Gpu":
            sampled_at, live = self._gpus.get(status["node"], (0.0, None))
            gpu = (
                live.of(status["pci"], status["uuid"] or "")
                if live and now - sampled_at < 3 * MAX_AGE_SECONDS
                else None
            )
            return {**document, "live": gpu}
        return document
