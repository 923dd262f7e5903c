"""The middleware and the hooks that run around a call, in clients and in servers, and the instruments of a process."""
