"""JSON for the values of a method: for the command line, the HTTP gateway, and the nodes behind a gateway.

A caller without the service's classes converts JSON by the method's description (``values.py``), and makes a *JSON
call* (``gateway_codec.py``). The node, which has the classes, writes the JSON of the result (``node_codec.py``). In
FastAPI's style, the JSON for pydantic is passed on as it is, and only the node parses it (``parsing.py``).
"""
