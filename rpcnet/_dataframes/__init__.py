"""The conversions of frames, tables and sparse matrices. ``_types/custom_types.py`` imports each on first use."""
