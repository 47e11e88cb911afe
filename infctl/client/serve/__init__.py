"""`infctl serve`: one model on this machine, from an SGLang command line."""
