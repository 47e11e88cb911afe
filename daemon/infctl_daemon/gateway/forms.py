"""The form of a response by the name of its surface: the same here and at a gateway that goes on with the request."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from infctl_daemon.gateway.ask import ask
from infctl_daemon.gateway.asked import Bundle
from infctl_daemon.gateway.core import Core
from infctl_daemon.gateway.order import Served, SurfaceName
from infctl_daemon.gateway.sse import Form
from infctl_daemon.gateway.surface_chat import ChatForm
from infctl_daemon.gateway.surface_completion import CompletionForm
from infctl_daemon.gateway.surface_generate import GenerateForm
from infctl_daemon.gateway.surface_read import ReadForm


def form_maker(
    core: Core,
    surface: SurfaceName,
    bundle: Bundle,
    created: int,
    served: Served,
    request: str,
) -> Callable[[], Form]:
    """Makes a fresh one for each response to `request`. `created` is in seconds."""
    tokenizer = served.tokenizer
    match surface:
        case SurfaceName.CHAT if bundle.parsing is not None:
            parse = partial(ask, core, served.record, once=True)
            return partial(ReadForm, bundle, created, tokenizer, parse, request)
        case SurfaceName.CHAT:
            return partial(ChatForm, bundle, created, tokenizer, request)
        case SurfaceName.COMPLETION:
            return partial(CompletionForm, bundle, created, tokenizer, request)
        case SurfaceName.GENERATE:
            return partial(GenerateForm, bundle, served.record.revision)
