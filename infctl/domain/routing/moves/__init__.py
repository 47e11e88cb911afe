"""Decides how a context reaches another worker, and estimates what that takes."""
