"""Infrastructure shared by the daemons: logging, metrics, TLS, settings and systemd."""
