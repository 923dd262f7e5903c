"""The cases of ``cliffs.py`` for ``scatter``, streams of requests and files."""

from cliffs_case import Case

CASES: dict[str, Case] = {}
