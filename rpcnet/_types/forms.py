"""The kinds of annotations. ``describe`` in ``annotations.py`` assigns one ``Form`` to every supported type."""

import enum


class Form(enum.Enum):
    """The kinds of annotations."""

    ANY = "any"
    """Plain data: None, bool, int, float, str, bytes, and lists and dicts of these."""
    PLAIN = "plain"
    """One of None, bool, int, float, str, bytes."""
    LEAF = "leaf"
    """One of datetime, date, time, timedelta, Decimal, UUID, or a class that is sent as text."""
    BUFFER = "buffer"
    """One of bytearray, memoryview; sent as bytes."""
    ARRAY = "array"
    """An array of numbers; see ``_types/arrays.py``."""
    ENUM = "enum"
    LITERAL = "literal"
    CLASS = "class"
    """An attrs class, a dataclass, or one of the classes in ``_types/models.py``."""
    CUSTOM = "custom"
    """A registered class; see ``custom_types.py``. Its only argument is the annotation that it is sent as."""
    LIST = "list"
    """A list, or any sequence that is sent as one."""
    SET = "set"
    TUPLE = "tuple"
    """A tuple of fixed length."""
    RUN = "run"
    """A tuple of any length with elements of one type, as in ``tuple[int, ...]``."""
    DICT = "dict"
    """A dict, or any mapping that is sent as one."""
    UNION = "union"
