"""The cases of ``cliffs.py`` for values that need code of the application, and arrays."""

from harness.ordinary_report import Candidate

from cliff_cases.case import Case, Row, calls

_IN_FLIGHT = (1, 32)


def _case(variant: str, needs: tuple[str, ...], *pairs: tuple[str, str, str, str]) -> Case:
    """Return a case from the title and the workload of each call, and those of its reference."""
    workloads = dict.fromkeys(workload for pair in pairs for workload in pair[1::2])
    cells = [(workload, count) for count in _IN_FLIGHT for workload in workloads]
    rows = [
        Row(f"{title}, {count} in flight", f"rpcnet {workload} {count}", other_title, f"rpcnet {other} {count}")
        for title, workload, other_title, other in pairs
        for count in _IN_FLIGHT
    ]
    return Case([calls("rpcnet", Candidate("", "cliff_cases/codec_calls.py", variant, needs), cells)], rows)


CASES = {
    "validator": _case(
        "objects",
        (),
        ("a model with 20 others and a validator", "validated", "without the validator", "model"),
        ("a dataclass with 20 others and `__post_init__`", "post_init", "without `__post_init__`", "dataclass"),
    ),
    "array": _case(
        "arrays",
        ("numpy",),
        ("a result of 384 `float32`", "vector", "a string", "text"),
        ("the same inside a dataclass", "embedding", "a string", "text"),
    ),
}
