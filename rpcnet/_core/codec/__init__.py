"""Serializes the values of calls as CBOR, according to their annotations, and reads them back.

Start with ``method_codec.py``, which the rest of rpcnet uses. Below it, there are two codecs that write the same bytes:

* The Python codec is the reference. ``conversion.py`` *packs* a value into plain data, and ``cbor.py`` writes that.
* The native codec in the engine does both steps at once, for ordinary values. ``planner.py`` tells it how.
"""
