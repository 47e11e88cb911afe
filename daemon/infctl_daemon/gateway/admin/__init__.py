"""The admin port, the published status, and operator intents."""
