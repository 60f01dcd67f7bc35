#!/usr/bin/env python3
"""Compares the lists and the JSON gateway of Pontoon and etcd, in alternating runs with three servers of each on this machine.

    ./run.py --etcd "$(command -v etcd)" lists
    ./run.py --etcd "$(command -v etcd)" gateway

Workloads come from `pontoon bench`. Figures are medians over the repetitions. The script stops only the processes that it started.
"""
import contextlib, statistics

from servers import new_parser, start_open


def lists(arguments, clusters):
    print("| objects of 2 KiB | asked for | | median | least memory while it lists | most |\n|---|---|---|---|---|---|")
    for objects in arguments.objects:
        seconds = max(3, objects // 10_000)
        # Keep the objects between repetitions: listing keys that were deleted and rewritten is a different workload.
        words = ["list", "--keep", "--clients", "1", "--keys", str(objects), "--value-size", "2KiB", "--warm-up", "1s",
                 "--duration", f"{seconds}s"]
        for page in ([], ["--page-size", "500"]):
            times, peaks = {}, {}
            for _ in range(arguments.rounds):
                for cluster in clusters:
                    leader = cluster.leader()
                    cluster.forget_peak(leader)
                    figures = cluster.bench([cluster.clients[leader]], *words, *page)
                    times.setdefault(cluster.name, []).append(figures["p50_us"] / 1000)
                    peaks.setdefault(cluster.name, []).append(cluster.memory(leader, "VmHWM"))
            for name, all_times in times.items():
                print(f"| {objects:,} | {'pages of 500' if page else 'at once'} | {name} | "
                      f"{statistics.median(all_times):.0f} ms | {min(peaks[name]):.0f} MiB | {max(peaks[name]):.0f} MiB |")
            ratio = statistics.median(times["pontoon"]) / statistics.median(times["etcd"])
            print(f"  (Pontoon takes {ratio:.2f} times as long)", flush=True)


def gateway(arguments, clusters):
    print("| 64 clients, values of 256 bytes | | requests/s | p50 | p99 |\n|---|---|---|---|---|")
    for operation in ("put", "get"):
        rates = {}
        for _ in range(arguments.rounds):
            for cluster in clusters:
                figures = cluster.bench(cluster.clients, operation, "--json", "--clients", "64", "--duration", "4s")
                rates.setdefault(cluster.name, []).append((figures["ops_per_s"], figures["p50_us"], figures["p99_us"]))
        middle = {name: [statistics.median(column) for column in zip(*rows)] for name, rows in rates.items()}
        for name, (rate, p50, p99) in middle.items():
            print(f"| {operation} | {name} | {rate:,.0f} | {p50 / 1000:.1f} ms | {p99 / 1000:.1f} ms |")
        print(f"  (Pontoon serves {middle['pontoon'][0] / middle['etcd'][0]:.2f} times as many)", flush=True)


def parser_of_both(told):
    """The argument parser of a script that measures both systems."""
    parser = new_parser(told, "release")
    parser.add_argument("--etcd", required=True, help="the binary of etcd")
    return parser


def main():
    parser = parser_of_both(__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--objects", type=int, nargs="+", default=[10_000, 100_000], help="for lists")
    parser.add_argument("what", choices=["lists", "gateway"])
    arguments = parser.parse_args()
    with contextlib.ExitStack() as running:
        clusters = [running.enter_context(start_open(kind, arguments)) for kind in ("pontoon", "etcd")]
        {"lists": lists, "gateway": gateway}[arguments.what](arguments, clusters)


if __name__ == "__main__":
    main()
