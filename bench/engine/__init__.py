"""What infctl adds to an engine: its start, the plugin and the KV store."""
