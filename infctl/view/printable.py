"""Escapes untrusted text, so that model output and logs cannot control the terminal. Has no imports."""


def printable(text: str) -> str:
    """Escape control characters, except newlines and tabs."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() or c in "\n\t" else f"\\x{ord(c):02x}" for c in text)


def flat(text: str) -> str:
    """Like `printable`, on one line."""
    return text if text.isprintable() else printable(text).replace("\n", " ").replace("\t", " ")
