"""The operations behind the CLI and the dashboard."""
