"""The cases of ``cliffs.py``, and the programs that they start."""
