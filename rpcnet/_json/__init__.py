"""JSON for the values of a method, by its description: shared by the command line and the HTTP gateway."""
