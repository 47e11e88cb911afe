"""Redacts keys, passwords, email and IP addresses, and prompts from text that leaves a host.

Redaction is irreversible. An address gets the same placeholder throughout, so lines can still be correlated. Values
needed for diagnosis (PCI addresses, times, token counts) are kept.
"""

import ipaddress
import re
from collections.abc import Iterable, Iterator

REDACTED = "<redacted>"
MAX_PLACEHOLDERS = 4096
MAX_LINE_LENGTH = 16 * 1024

_VALUE = r"""(?:"[^"\n]*"|'[^'\n]*'|[^\s,;&"')}\]]+)"""
_FLAG = r"--[\w-]{0,64}?(?:key|token|secret|password|passwd|credentials?)"
_VARIABLE = (
    r"[A-Z0-9_]{0,64}(?:SECRET|TOKEN|PASSWORD|PASSWD|API_?KEY|ACCESS_?KEY|PRIVATE_?KEY|CREDENTIALS?)"
    r"(?:_[A-Z0-9_]{1,64})?"
)
_FIELD = (
    r"[\w-]{0,64}?(?:(?:api|admin|private|access|account|watermark)[_-]?key|secret(?:[_-]?key)?|password|passwd"
    r"|passphrase|credentials?|extra[_-]config"
    r"|(?:access|auth|hf|hub|id|refresh|bearer|session|read|api|github|secret)[_-]?token)"
)
_JOIN_TOKEN = r"infctl-(?:worker|control|viewer|operator|admin)-[A-Za-z0-9_-]{80,}"
_SHAPES = r"sk-[A-Za-z0-9_-]{16,}|hf_[A-Za-z0-9]{16,}|gh[pousr]_[A-Za-z0-9]{20,}|AKIA[0-9A-Z]{16}|k[0-9a-f]{48}"


def _pattern_after(before: str, secret: str, flags: re.RegexFlag = re.IGNORECASE) -> tuple[re.Pattern[str], str]:
    """Build a pattern that redacts `secret` and keeps the text `before` it."""
    return re.compile(f"({before}){secret}", flags), rf"\1{REDACTED}"


_PATTERNS = (
    _pattern_after(r"\bauthorization[\"']?\s{0,4}[:=]\s{0,4}[\"']?", r"(?:(?:bearer|basic|digest)\s+)?[^\s\"',}]+"),
    _pattern_after(r"\b(?:bearer|basic)\s+", r"[A-Za-z0-9+/=._~-]{8,}"),
    # only the flag's last word counts: --tokenizer-path and --max-total-tokens are not secrets
    _pattern_after(rf"{_FLAG}(?:=|\s+)", _VALUE),
    _pattern_after(rf"[\"']{_FLAG}[\"']\s{{0,4}},\s{{0,4}}", _VALUE),
    _pattern_after(rf"\b{_VARIABLE}[\"']?\s?[=:]\s?", _VALUE, re.RegexFlag(0)),
    # api_key='x', "password": "x"; None is no secret
    _pattern_after(rf"\b{_FIELD}[\"']?\s{{0,4}}[=:]\s{{0,4}}", rf"(?!None\b|null\b){_VALUE}"),
    _pattern_after(r"://", r"[^\s/@:]{1,256}:[^\s/@]{1,256}(?=@)"),
    _pattern_after(r"://[^\s?\"']{1,512}\?", r"[^\s\"']+"),  # a query may be a signature
    _pattern_after("", rf"\b(?:{_SHAPES}|{_JOIN_TOKEN})\b", re.RegexFlag(0)),
    _pattern_after("", r"\beyJ[\w-]{8,}\.[\w-]{8,}\.[\w-]{8,}", re.RegexFlag(0)),
)
_PEM = re.compile(r"-----BEGIN [A-Z ]{0,40}PRIVATE KEY-----.*?(?:-----END [A-Z ]{0,40}PRIVATE KEY-----|\Z)", re.DOTALL)
_MAY_HOLD_SECRET = re.compile(r"key|token|secret|pass|credential|bearer|basic|authorization|://|sk-|hf_|gh[pousr]_|akia|eyj|"
                       r"extra[_-]config|k[0-9a-f]{48}|infctl-[a-z]+-", re.I)  # fmt: skip
_MAIL = re.compile(r"(?<![\w.+-])[\w.+-]{1,64}@[\w-]{1,63}(?:\.[\w-]{1,63}){1,8}")
_IPV4 = re.compile(r"(?<![\w.])\d{1,3}(?:\.\d{1,3}){3}(?![\w]|\.\d)")
_IPV6 = re.compile(r"(?<![\w:.])(?:[0-9A-Fa-f]{0,4}:){2,7}[0-9A-Fa-f]{0,4}(?![\w:])")
# fields with request or response content; #prompt-token and prompt_tokens are only counts
_PROMPT = re.compile(
    r"(?:input|output|token|prompt)_ids\b|\b(?:text|prompts?|messages|content|completion)[\"']?\s*[=:](?!=)", re.I
)


class Redactor:
    """Redacts the texts of one bundle. `secrets` are removed wherever they occur."""

    def __init__(self, secrets: Iterable[str] = (), *, keep_addresses: bool = False) -> None:
        self._keeps_addresses = keep_addresses
        self._secrets = sorted({secret for secret in secrets if len(secret) >= 8}, key=len, reverse=True)
        self._placeholders: dict[str, str] = {}

    def text(self, text: str) -> str:
        """Redact line by line, truncating long lines."""
        return "\n".join(self._redact_line(line) for line in _split_lines(text))

    def engine_log(self, text: str, *, prompts: bool = False) -> str:
        """Redact an engine log, omitting lines with request content unless `prompts` is set."""
        if prompts:
            return self.text(text)
        return "\n".join(self._redact_line(line) for line in _omit_prompts(_split_lines(text)))

    def _redact_line(self, line: str) -> str:
        line = line if len(line) <= MAX_LINE_LENGTH else f"{line[:MAX_LINE_LENGTH]}…"
        for secret in self._secrets:
            line = line.replace(secret, REDACTED)
        line = remove_secrets(line)
        if self._keeps_addresses:
            return line
        if "@" in line:
            line = _MAIL.sub(lambda match: self._placeholder_for(match[0].lower(), "mail"), line)
        if "." in line:
            line = _IPV4.sub(self._redact_address, line)
        if "::" in line or line.count(":") >= 7:
            line = _IPV6.sub(self._redact_address, line)
        return line

    def _redact_address(self, match: re.Match[str]) -> str:
        try:
            address = ipaddress.ip_address(match[0])
        except ValueError:
            return match[0]  # a version, a time
        return match[0] if address.is_loopback or address.is_unspecified else self._placeholder_for(str(address), "ip")

    def _placeholder_for(self, address: str, kind: str) -> str:
        if address not in self._placeholders:
            if len(self._placeholders) >= MAX_PLACEHOLDERS:
                return f"<{kind}>"
            number = 1 + sum(name.startswith(f"<{kind}") for name in self._placeholders.values())
            self._placeholders[address] = f"<{kind}-{number}>"
        return self._placeholders[address]


def remove_secrets(line: str) -> str:
    """Redact what looks like a key or a password, but no address."""
    if _MAY_HOLD_SECRET.search(line):
        for pattern, replacement in _PATTERNS:
            line = pattern.sub(replacement, line)
    return line


def _split_lines(text: str) -> list[str]:
    """Split at line feeds, after removing PEM private keys, which span lines."""
    return _PEM.sub(REDACTED, text).replace("\r", "").split("\n")


def _omit_prompts(lines: Iterable[str]) -> Iterator[str]:
    """Replace runs of lines that contain prompts with their count."""
    left_out = 0
    for line in lines:
        if _PROMPT.search(line):
            left_out += 1
            continue
        if left_out:
            yield _omission_note(left_out)
            left_out = 0
        yield line
    if left_out:
        yield _omission_note(left_out)


def _omission_note(lines: int) -> str:
    return f"[{lines} line{'' if lines == 1 else 's'} with prompts or answers left out]"


def redact(text: str, secrets: Iterable[str] = ()) -> str:
    """Redact a single text."""
    return Redactor(secrets).text(text)
