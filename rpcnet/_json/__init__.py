"""JSON for the values of a method: for the command line, the HTTP gateway, and the nodes behind a gateway."""
