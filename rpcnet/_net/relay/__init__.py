"""Datagrams through one WebSocket: the relay, and the port of its clients. ``docs/relay.md`` specifies the protocol."""
