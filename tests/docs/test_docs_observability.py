"""The page about metrics, the dashboard and the alerts use only metrics that exist."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from _examples import ROOT, tables_of

from rpcnet.errors import Status
from rpcnet.ext.prometheus._metrics import CALLS, CERTIFICATE, COMMON, NODE, Metric

METRICS: dict[str, Metric[Any]] = {
    metric.name: metric for table in (COMMON, NODE, CERTIFICATE, CALLS) for metric in table
}
RULES = ROOT / "deploy" / "prometheus" / "alerts.yml"
DASHBOARD = ROOT / "deploy" / "grafana" / "rpcnet.json"
GENERAL = {"job", "instance", "le"}
"""Labels that Prometheus adds."""
GROUPED = re.compile(r"\b(?:by|without) \(([^)]*)\)")
SELECTED = re.compile(r"(rpcnet_\w+)(?:\{([^}]*)\})?")


def expressions() -> Iterator[str]:
    """Yield what the alerts and the dashboard ask Prometheus."""
    for group in yaml.safe_load(RULES.read_text(encoding="utf-8"))["groups"]:
        yield from (rule["expr"] for rule in group["rules"])
    for panel in json.loads(DASHBOARD.read_text(encoding="utf-8"))["panels"]:
        yield from (target["expr"] for target in panel.get("targets", ()))


def test_every_metric_is_in_a_table() -> None:
    page = ROOT / "docs" / "reference" / "metrics.md"
    rows = [
        row
        for heading in ("Nodes and servers", "Nodes only", "Certificates", "ClientCalls")
        for row in tables_of(page, heading)
    ]
    assert [row[0].strip("`") for row in rows] == list(METRICS)


@pytest.mark.parametrize("expression", list(expressions()))
def test_what_alerts_and_dashboard_ask_for_exists(expression: str) -> None:
    labels = set(GENERAL)
    for name, selector in SELECTED.findall(expression):
        metric = METRICS[re.sub(r"_(bucket|sum|count)$", "", name)]
        labels |= set(metric.labels)
        assert set(re.findall(r"(\w+)\s*[=!]~?", selector)) <= {*metric.labels, *GENERAL}
    for names in GROUPED.findall(expression):
        assert set(re.findall(r"\w+", names)) <= labels
    for values in re.findall(r'\bstatus[=!]~?"([^"]*)"', expression):
        assert set(values.split("|")) <= set(Status.__members__)


@pytest.mark.slow
def test_promtool_understands_alerts_and_dashboard(tmp_path: Path) -> None:
    promtool = shutil.which("promtool")
    if promtool is None:
        pytest.skip("promtool is not installed, so only the names in alerts and dashboard were checked")
    rules = [
        {"record": f"panel:{number}", "expr": expression.replace("$__rate_interval", "5m")}
        for number, expression in enumerate(expressions())
    ]
    asked = tmp_path / "asked.yml"
    asked.write_text(yaml.safe_dump({"groups": [{"name": "all", "rules": rules}]}), encoding="utf-8")
    for file in (RULES, asked):
        checked = subprocess.run([promtool, "check", "rules", file], capture_output=True, text=True, check=False)
        assert checked.returncode == 0, checked.stderr
