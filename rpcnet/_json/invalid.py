"""The error for JSON that does not match a type. ``rpcnet ping`` imports it, so it imports nothing itself."""

from __future__ import annotations


class InvalidInput(Exception):
    """A value does not match a type; ``path`` leads to it."""

    def __init__(self, problem: str, path: str = "") -> None:
        super().__init__(problem, path)
        self.problem = problem
        self.path = path

    def inside(self, step: str) -> InvalidInput:
        """Return the same problem with a path that starts one level further out."""
        return InvalidInput(self.problem, step + self.path)

    def __str__(self) -> str:
        return f"{self.path.lstrip('.')}: {self.problem}" if self.path else self.problem
