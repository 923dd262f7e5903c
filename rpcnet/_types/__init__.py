"""Works out what a type annotation means for serializing: its kind of type, its fields and its constraints.

The codecs, the schemas and the JSON code all build on this package. Start with ``annotations.py``.
"""
