"""Reconnects, takeovers and other work that involves a second gateway."""
