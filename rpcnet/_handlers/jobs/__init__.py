"""Jobs at their node: how many slots a method has, and which calls and callers get them."""
