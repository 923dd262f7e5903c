"""The cases of ``cliffs.py`` for values that need code of the application, and arrays."""

from cliffs_case import Case

CASES: dict[str, Case] = {}
