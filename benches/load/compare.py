#!/usr/bin/env python3
"""compare.py FILE...: prints the results of the load benchmark and its peers as a Markdown table.

The table contains the median of all repetitions, the smallest and the largest result, and the ratio
between quorate and each peer. Results are ignored if other processes used more than --others cores.
If this applies to all results of a measurement, they are used and marked with '!'. Errors are
printed separately.

--fields selects additional columns, such as p999_us, max_us, compaction_s and, for watchers,
puts_per_s and ack_p50_us. --workload prints only the rows of one workload. --ratio selects the
field that the ratio compares, such as p50_us instead of the rate.
"""

import argparse
import json
import statistics
import sys

KEY_FIELDS = ("members", "standbys", "network", "tls", "rtt_ms", "sync_ms", "via", "workload",
              "rest_ms", "work_ms", "value_bytes", "concurrency", "rate", "watchers",
              "offered_puts_per_s")
TITLES = {
    "p50_us": "p50 µs",
    "p99_us": "p99 µs",
    "p999_us": "p99.9 µs",
    "max_us": "max µs",
    "cpu_us_per_op": "CPU µs/op",
    "messages_per_op": "messages/op",
    "puts_per_s": "puts/s",
    "ack_p50_us": "p50 µs after the response",
    "ack_p99_us": "p99 µs after the response",
}
OURS = "quorate"


def format_number(number):
    """Formats a number with about three digits, such as 12.3k."""
    if abs(number) >= 100_000:
        return f"{number / 1000:,.0f}k"
    if abs(number) >= 10_000:
        return f"{number / 1000:.1f}k"
    return f"{number:,.0f}" if abs(number) >= 100 else f"{number:.3g}"


def median_of(lines, field):
    """Returns the median of a field, as a text with its range and as a number."""
    values = [line[field] for line in lines if isinstance(line.get(field), (int, float))]
    if not values:
        return "", None
    middle = statistics.median(values)
    text = format_number(middle)
    if min(values) != max(values):
        text += f" ({format_number(min(values))}–{format_number(max(values))})"
    return text, middle


def undisturbed(lines, others):
    """Returns the undisturbed records, or all records and the mark '!' if there are none."""
    selected = [
        line
        for line in lines
        if line.get("others_cpu", 0) <= others and line.get("steal_cpu", 0) <= 0.1
    ]
    return (selected, "") if selected else (lines, "!")


def read(files):
    """Returns the records by measurement and program, and the names of the programs.

    Different kinds of callers, and different methods, count as different programs.
    """
    table, peers = {}, []
    for name in files:
        with open(name, encoding="utf-8") as file:
            for line in file:
                if not line.startswith("{"):
                    continue
                record = json.loads(line)
                peer = record["peer"]
                if record.get("callers", "tasks") != "tasks":
                    peer += " " + record["callers"]
                if record.get("method"):
                    peer += " " + record["method"]
                if record.get("streams"):
                    peer += f" on {record['streams']} streams"
                if record.get("writers"):
                    peer += f", writers are {record['writers']}"
                key = tuple(record.get(field) for field in KEY_FIELDS)
                table.setdefault(key, {}).setdefault(peer, []).append(record)
                if peer not in peers:
                    peers.append(peer)
    return table, peers


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("files", nargs="+")
    parser.add_argument("--others", type=float, default=0.35)
    parser.add_argument("--fields", default="p50_us,p99_us,cpu_us_per_op")
    parser.add_argument("--workload")
    parser.add_argument("--ratio", default="ops_per_s")
    arguments = parser.parse_args()
    table, peers = read(arguments.files)
    if arguments.workload:
        at = KEY_FIELDS.index("workload")
        table = {key: rows for key, rows in table.items() if key[at] == arguments.workload}
    baselines = [peer for peer in peers if not peer.startswith(OURS) and peer != "disk"]
    used = [at for at in range(len(KEY_FIELDS)) if any(key[at] is not None for key in table)]

    fields = arguments.fields.split(",")
    head = [KEY_FIELDS[at] for at in used] + ["program", "ops/s"]
    head += [TITLES.get(field, field) for field in fields]
    head += [f"{OURS} / {baseline}" for baseline in baselines]
    print("| " + " | ".join(head) + " |")
    print("|" + " --- |" * len(head))
    failed = 0
    for key, by_peer in table.items():
        figures = {}
        for peer in baselines:
            selected, _ = undisturbed(by_peer.get(peer, []), arguments.others)
            figures[peer] = median_of(selected, arguments.ratio)[1]
        for peer in [peer for peer in peers if peer in by_peer]:
            selected, mark = undisturbed(by_peer[peer], arguments.others)
            row = [str(key[at]) if key[at] is not None else "" for at in used]
            row.append(peer)
            middle = median_of(selected, arguments.ratio)[1]
            row.append(median_of(selected, "ops_per_s")[0] + mark)
            row += [median_of(selected, field)[0] for field in fields]
            for baseline in baselines:
                is_ratio = peer.startswith(OURS) and figures[baseline] and middle is not None
                row.append(f"**{middle / figures[baseline]:.2f}×**" if is_ratio else "")
            print("| " + " | ".join(row) + " |")
            errors = sum(line.get("errors", 0) for line in by_peer[peer])
            if errors:
                failed += 1
                first = next(line["first_error"] for line in by_peer[peer] if "errors" in line)
                print(f"{peer} {key}: {errors} errors, first: {first}", file=sys.stderr)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
