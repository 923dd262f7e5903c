"""The values of ``@loaded`` methods, from their loading until they are closed and freed."""
