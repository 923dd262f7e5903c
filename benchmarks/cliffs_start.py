"""The cases of ``cliffs.py`` for the start of a process."""

from cliffs_case import Case

CASES: dict[str, Case] = {}
