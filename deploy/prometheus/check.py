#!/usr/bin/env python3
"""Checks `alerts.yaml` with Debian's promtool, which it unpacks into `target/interop`."""

import json
import re
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
RULES = HERE / "alerts.yaml"
sys.dont_write_bytecode = True
sys.path.insert(0, str(HERE.parents[1] / "crates/quorate-etcd/interop"))

import packages
from cluster import TARGET


def test_of(kind, kinds):
    """Raises one alarm from minute 21 to 41. Only its alert may fire, and only in that time."""
    series = [{"series": f'quorate_alarm{{cluster="1",member="a",kind="{other}"}}',
               "values": "0+0x20 1+0x20 0+0x20" if other == kind else "0+0x62"} for other in kinds]
    firing = [{"labels": f'{{cluster="1",kind="{kind}"}}', "value": 1}]
    checks = [{"expr": 'count by (cluster, kind) (ALERTS{alertstate="firing"})',
               "eval_time": time, "exp_samples": samples}
              for time, samples in [("20m", []), ("35m", firing), ("43m", [])]]
    return {"interval": "1m", "input_series": series, "promql_expr_test": checks}


def main():
    # `dashboards.py` shares this folder, and needs jsonnet.
    root = packages.debian(TARGET / "interop/prometheus", "bookworm", ["prometheus", "jsonnet"])
    promtool = root / "usr/bin/promtool"
    subprocess.run([promtool, "check", "rules", "--lint-fatal", RULES], check=True)
    # A test of the API checks that the file names every kind.
    kinds = re.findall(r'kind="(\w+)"', RULES.read_text())
    tests = [test_of(kind, kinds) for kind in kinds]
    tests.append({
        "interval": "1m",
        "input_series": [{"series": 'quorate_has_cluster{member="a"}', "values": "0+0x9 1+0x9"}],
        "promql_expr_test": [
            {"expr": 'count(ALERTS{alertstate="firing"})', "eval_time": time, "exp_samples": samples}
            for time, samples in [("4m", []), ("8m", [{"labels": "{}", "value": 1}]), ("12m", [])]],
    })
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "tests.json"
        path.write_text(json.dumps({"rule_files": [str(RULES)], "tests": tests}))
        subprocess.run([promtool, "test", "rules", path], check=True)


if __name__ == "__main__":
    main()
