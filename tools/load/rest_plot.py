#!/usr/bin/env python3
"""rest_plot.py FILE... --out IMAGE.svg: plots how a member at rest grows with the number of keys.

The files contain the lines of JSON that the workload `rest` prints, for several numbers of keys.
Points are medians, and vertical lines show the smallest and the largest result. Requires matplotlib.
"""

import argparse
import json
import statistics

import matplotlib

matplotlib.use("svg")
from matplotlib import pyplot

PANELS = {
    "MiB": {
        "loaded_rss_mib": "memory after loading",
        "history_rss_mib": "memory, each key overwritten once",
        "disk_mib": "directory after loading",
    },
    "seconds": {
        "start_s": "start after a close",
        "start_killed_s": "start after SIGKILL",
    },
}


def read(files):
    """Returns the records of the workload `rest` by the number of keys."""
    records = {}
    for name in files:
        with open(name, encoding="utf-8") as file:
            for line in file:
                record = json.loads(line) if line.startswith("{") else {}
                if record.get("workload") == "rest" and record["peer"] == "quorate":
                    records.setdefault(record["keys"], []).append(record)
    return dict(sorted(records.items()))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("files", nargs="+")
    parser.add_argument("--out", required=True)
    arguments = parser.parse_args()
    records = read(arguments.files)
    # Text stays text, and equal data gives an equal file.
    pyplot.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "rest", "font.size": 9})
    figure, axes = pyplot.subplots(1, len(PANELS), figsize=(9, 3.6), layout="constrained")
    for axis, (unit, fields) in zip(axes, PANELS.items()):
        for field, label in fields.items():
            values = [[record[field] for record in group] for group in records.values()]
            middle = [statistics.median(group) for group in values]
            below = [mid - min(group) for mid, group in zip(middle, values)]
            above = [max(group) - mid for mid, group in zip(middle, values)]
            axis.errorbar(records.keys(), middle, (below, above), marker="o", ms=4, label=label)
        axis.set(xscale="log", yscale="log", xlabel="keys", ylabel=unit)
        axis.grid(alpha=0.3)
        axis.legend(frameon=False)
    figure.savefig(arguments.out, metadata={"Date": None, "Creator": None})


if __name__ == "__main__":
    main()
