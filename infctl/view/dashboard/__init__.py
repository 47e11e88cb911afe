"""The rows, alerts and summary that the dashboard displays."""
