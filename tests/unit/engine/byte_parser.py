"""A parser of single bytes, which stands in for SGLang's in the plugin's token feed."""

from infctl_engine.protocol import Options
from infctl_engine.token_feed import TokenFeed

PROMPT = list(b"Say: ")
LENGTH = {"type": "length"}


class ByteParser:
    """Each byte is a token. Reasoning ends at `|`, and `@` begins a call, which the end of the output closes."""

    model_stops = ("EOT",)
    client_stop_ids = (1,)

    def __init__(self):
        self.kind = "reasoning"

    def decode(self, ids):
        return bytes(ids).decode(errors="replace")

    def trim_stop(self, output, finish):
        stop = finish.get("matched")
        if isinstance(stop, str) and isinstance(output, str):
            return output.partition(stop)[0]
        if isinstance(stop, int) and isinstance(output, list):
            return output[:-1]
        return output

    def parse(self, ids, text, finish):
        deltas = []
        for letter in text:
            if letter == "|":
                self.kind = "text"
            elif letter == "@":
                self.kind = "arguments"
                deltas.append(("call", "look"))
            else:
                deltas.append((self.kind, letter))
        if finish and self.kind == "arguments":
            deltas.append(("arguments", "}"))
        return deltas


def feed_of(carried=(), **options):
    return TokenFeed(ByteParser(), [*PROMPT, *carried], Options(**options))


def parse(output, finish=None, *, each_token=True):
    return list(feed_of(each_token=each_token).feed(list(output), finish))
