"""Decides what has caused a crash: a request, or the number of requests."""
