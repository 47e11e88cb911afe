"""The validated request, independent of the client API."""
