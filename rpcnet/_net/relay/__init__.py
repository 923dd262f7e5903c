"""Datagrams through one WebSocket: the relay, and the port of its clients. See ``docs/relay.md``."""
