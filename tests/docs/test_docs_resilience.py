"""The page about resilience links to every policy, and the policies explain their fields."""

from __future__ import annotations

import ast
import itertools

import attrs
import pytest
from _examples import ROOT

import rpcnet

POLICIES = (rpcnet.RetryPolicy, rpcnet.HedgePolicy, rpcnet.CircuitBreaker, rpcnet.LoadLimit, rpcnet.WarmPolicy)


@pytest.mark.parametrize("policy", POLICIES)
def test_the_page_links_to_every_policy(policy: type) -> None:
    assert f".md#rpcnet.{policy.__name__})" in (ROOT / "docs" / "resilience.md").read_text(encoding="utf-8")


@pytest.mark.parametrize("policy", POLICIES)
def test_every_field_of_a_policy_has_a_docstring(policy: type[attrs.AttrsInstance]) -> None:
    paths = (ROOT / "rpcnet" / "_core").rglob("*.py")
    sources = (path.read_text(encoding="utf-8") for path in paths)
    (module,) = (ast.parse(source) for source in sources if f"\nclass {policy.__name__}:" in source)
    (body,) = (each.body for each in module.body if isinstance(each, ast.ClassDef) and each.name == policy.__name__)
    explained = [
        ast.unparse(field.target)
        for field, following in itertools.pairwise(body)
        if isinstance(field, ast.AnnAssign) and isinstance(following, ast.Expr)
    ]
    assert explained == list(attrs.fields_dict(policy))
