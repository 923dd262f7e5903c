"""A chat service on a small language model, with a web page and a route in OpenAI's format."""
