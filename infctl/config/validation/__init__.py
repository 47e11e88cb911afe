"""YAML parsing and validation with file, line and key in every error."""
