"""Knowledge about SGLang's flags, environment, settings and model files."""
