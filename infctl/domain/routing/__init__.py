"""The rules of the gateway's scheduler. The files here and `policies` choose a worker. Other subjects have folders."""
