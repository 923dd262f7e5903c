"""A text-embedding service on a real model, with worker processes, batching, a Flask caller and curl."""
