"""Types of the JSON and YAML output."""
