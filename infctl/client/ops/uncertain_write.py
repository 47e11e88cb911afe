"""Reports that a write may have taken effect although etcd did not respond."""

from collections.abc import Iterator
from contextlib import contextmanager

from infctl.domain.errors import StoreDenied, StoreUnavailable


@contextmanager
def uncertain_write(possible_effect: str, hint: str) -> Iterator[None]:
    """Wrap one write. Add `possible_effect` (`group/a may have been deleted`) and `hint` to StoreUnavailable.

    A denied write definitely failed, so its error is unchanged.
    """
    try:
        yield
    except StoreDenied:
        raise
    except StoreUnavailable as error:
        raise StoreUnavailable(
            f"{possible_effect}, but etcd did not confirm it: {error.message}", reason=error.reason, hint=hint
        ) from None
