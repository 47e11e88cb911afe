"""Per-request gateway options."""

import pytest

from infctl.domain.routing.queues.admission import Priority
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.request.options import JournalMode, RequestOptions, read_options


def test_defaults_apply_without_headers() -> None:
    assert read_options({}) == RequestOptions()


def test_every_option_is_parsed() -> None:
    headers = {
        "x-infctl-resume": "on",
        "x-infctl-journal": "sync",
        "x-infctl-priority": "batch",
        "x-infctl-deadline": "12.5",
        "idempotency-key": "order 66",
    }
    assert read_options(headers, "require") == RequestOptions(
        True, True, JournalMode.SYNC, Priority.BATCH, 12.5, "order 66"
    )


@pytest.mark.parametrize(
    ("header", "value"),
    [
        ("x-infctl-recovery", "always"),
        ("x-infctl-resume", "yes"),
        ("x-infctl-journal", "fast"),
        ("x-infctl-priority", "high"),
        ("x-infctl-deadline", "-1"),
        ("x-infctl-deadline", "nan"),
        ("x-infctl-deadline", "inf"),
        ("x-infctl-deadline", "soon"),
        ("idempotency-key", "a" * 256),
        ("idempotency-key", "a\x07b"),
    ],
)
def test_an_invalid_option_is_rejected(header: str, value: str) -> None:
    with pytest.raises(ClientError) as refused:
        read_options({header: value})
    assert refused.value.status == 400
    assert (refused.value.param or "") in ("recovery", header)
