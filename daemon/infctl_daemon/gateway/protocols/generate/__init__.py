"""SGLang's native `/generate`."""
