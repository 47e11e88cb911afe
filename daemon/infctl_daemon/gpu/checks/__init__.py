"""GPU checks that run as standalone scripts in an engine's interpreter, which has torch but not infctl."""
