"""What HELLO says about the built-in services that every node has.

Reading their contracts, hashing them and compiling their codecs would slow down every start, and most processes never
get a call of these services. So a node announces them from this table, and builds a handler at its first call.

The table is generated. After changing a built-in contract, run ``python -m tests.handlers.test_announced_services``.
"""

from __future__ import annotations

from rpcnet.services import Shape

ANNOUNCED: dict[str, tuple[int, list[tuple[str, bool, Shape, str]]]] = {
    "rpcnet.Health": (
        1,
        [
            ("check", True, Shape.UNARY, "6970bdf22407e174"),
            ("watch", True, Shape.SERVER_STREAMING, "61fe3440d0b93949"),
        ],
    ),
    "rpcnet.Reflection": (
        1,
        [
            ("code_digests", True, Shape.UNARY, "2ae409d1c8ca30b3"),
            ("describe", True, Shape.UNARY, "0a28803fff0e6081"),
            ("describe_code", True, Shape.UNARY, "683265574c741493"),
            ("describe_json", True, Shape.UNARY, "3d386f17240317a2"),
            ("services", True, Shape.UNARY, "3fa1fef7c054a1e2"),
        ],
    ),
    "rpcnet.Cluster": (
        1,
        [
            ("report_avoided", False, Shape.UNARY, "6241c1faca83eec3"),
            ("report_demand", False, Shape.UNARY, "38902576a085e6a1"),
            ("watch", True, Shape.SERVER_STREAMING, "3b8bb595010b7278"),
        ],
    ),
    "rpcnet.Keys": (
        1,
        [
            ("list", True, Shape.UNARY, "26fd886faf5e7c4a"),
        ],
    ),
    "rpcnet.Admin": (
        1,
        [
            ("calls", True, Shape.UNARY, "642d997b028b11eb"),
            ("change_tags", True, Shape.UNARY, "68a3a9d6bd9f40c2"),
            ("code_digests", True, Shape.UNARY, "65a374b10e0c8e89"),
            ("events", True, Shape.SERVER_STREAMING, "fedf3732955dfc3b"),
            ("info", True, Shape.UNARY, "2bd8c106cf3f0ba7"),
            ("install_key", False, Shape.UNARY, "4e9b35a6b646aaa7"),
            ("join", True, Shape.UNARY, "d355393a6320bca4"),
            ("keys", True, Shape.UNARY, "4e9b35a6b646aaa7"),
            ("leave", True, Shape.UNARY, "c71e20d981d5a27a"),
            ("members", True, Shape.SERVER_STREAMING, "d87519be2653be0f"),
            ("publish", False, Shape.UNARY, "3822c0831e12490d"),
            ("query", False, Shape.UNARY, "71e5ed5e5b47bab5"),
            ("reload", False, Shape.UNARY, "ed04754a9853e403"),
            ("remove_key", True, Shape.UNARY, "68ca376917103f2d"),
            ("rtt", True, Shape.UNARY, "e99eb71658e19487"),
            ("served", True, Shape.UNARY, "9a063c14a4679660"),
            ("use_key", True, Shape.UNARY, "68ca376917103f2d"),
        ],
    ),
}
"""By service: its version and, for each method, the name, whether it is idempotent, the shape and the schema's hash."""
