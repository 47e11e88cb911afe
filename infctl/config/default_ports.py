"""The default ports of the daemons' read-only APIs. Every host that `infctl cluster` sets up uses them."""

NODE_PORT = 8070
ADMIN_PORT = 8081
