#!/usr/bin/env python3
"""Measures each store-wide lock and single task on the write path, on a secure cluster (see servers.py).

    ./locks.py --keyspaces 300

`perf` samples the call stacks of all three stores while 256 clients put to many keyspaces. A sample counts for a row if its stack
passes through the code that holds that lock or runs in that task, so the times are upper bounds without contention. It needs root,
perf, addr2line, and a binary with line tables, such as the `dist` build.
"""

import argparse
import pathlib
import re
import subprocess
import tempfile

import servers
from servers import Usage

CLIENTS = 256
SAMPLES_PER_SECOND = 499
# Each row's pattern matches a stack frame of the form `FILE FUNCTION`. `publish` frees the engine's old pages after
# it has released the write lock.
PARTS = {
    "the engine's write lock": r"(?s)\A(?!.*btree/src/shared\.rs publish).*btree/src/shared\.rs change_locked",
    "the log's index": r"storage/src/(state|index)\.rs |storage/src/reader\.rs plan",
    "the log's writer thread": r"storage/src/journal/committer\.rs ",
    "flow control's token pools": r"flow/src/(controller|pools|follower)\.rs ",
    "the fair queue of tenants": r"gateway/src/tenancy/queue\.rs |flow/src/fair\.rs ",
    "admission pools": r"platform/src/internal/sharing/pool\.rs |flow/src/tenant_pool\.rs ",
    "send queues, one for each peer": r"transport/src/send_queue",
    "peer connections, one task each": r"/h2-[^/]+/src/|transport/src/(outbound/frame_builder|inbound/receive)\.rs ",
}


def stacks(data: pathlib.Path, binary: str) -> list[str]:
    """Returns the frames of each sample as text, including those of inlined functions."""
    script = subprocess.check_output(["perf", "script", f"--input={data}", "--no-inline", "--fields=ip,dso"], text=True)
    path = re.escape(str(pathlib.Path(binary).resolve()))
    samples = [re.findall(rf"([0-9a-f]+) \({path}\)", sample) for sample in script.split("\n\n") if sample.strip()]
    offsets = sorted({offset for sample in samples for offset in sample})
    # perf prints offsets in the file, and addr2line takes addresses.
    headers = subprocess.check_output(["readelf", "--program-headers", "--wide", binary], text=True)
    start, address = re.findall(r"LOAD +(\w+) (\w+) .* R E", headers)[0]
    addresses = "\n".join(f"{int(offset, 16) - int(start, 16) + int(address, 16):x}" for offset in offsets)
    output = subprocess.check_output(["addr2line", "--addresses", "--inlines", "--functions", "-C", "-e", binary], input=addresses, text=True)
    frames = {}
    for offset, block in zip(offsets, re.split(r"^0x\w+\n", output, flags=re.MULTILINE)[1:], strict=True):
        lines = block.splitlines()
        functions = (re.sub(r"<.*", "", re.sub(r"^(<.*?>|\w+)(::\w+)*::", "", line)) for line in lines[0::2])
        frames[offset] = "\n".join(f"{place.split(':')[0]} {function}" for function, place in zip(functions, lines[1::2]))
    return ["\n".join(frames[offset] for offset in sample) for sample in samples]


def measure(arguments: argparse.Namespace, data: pathlib.Path) -> float:
    """Records samples in `data`, and returns one store's CPU time for each put, in microseconds."""
    with servers.start("Pontoon", arguments.pontoon, as_admin=True) as system:
        load = ["put", f"--clients={CLIENTS}", f"--keyspaces={arguments.keyspaces}", "--warm-up=0s", "--keep"]
        system.bench(system.clients, *load, "--duration=2s")
        before = Usage.of(system.processes)
        puts: int = system.bench(system.clients, *load, f"--duration={arguments.seconds}s")["requests"]
        cpu_us = Usage.of(system.processes).since(before).cpu_us
        pids = ",".join(str(process.pid) for process in system.processes)
        record = ["perf", "record", "--quiet", f"--freq={SAMPLES_PER_SECOND}", "--call-graph=dwarf,32768", f"--pid={pids}", f"--output={data}"]
        subprocess.run([*record, "--", *system.command(system.clients, "bench", *load, f"--duration={arguments.seconds}s")], check=True, stdout=subprocess.DEVNULL)
        return cpu_us / len(system.processes) / puts


def main() -> None:
    parser = servers.new_parser(__doc__, "dist")
    parser.add_argument("--keyspaces", type=int, default=300)
    parser.add_argument("--seconds", type=int, default=6, help="the length of each of the two runs")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        data = pathlib.Path(directory, "perf.data")
        put_us = measure(arguments, data)
        samples = stacks(data, arguments.pontoon)
    shares = {name: sum(bool(re.search(pattern, sample)) for sample in samples) / len(samples) for name, pattern in PARTS.items()}
    if not any(shares.values()):
        raise SystemExit(f"{arguments.pontoon} has no line tables; use the `dist` build")
    print("| lock or task | share | CPU per put, µs | puts/s that saturate it |\n|---|--:|--:|--:|")
    for name, share in sorted(shares.items(), key=lambda item: -item[1]):
        saturation = f"{round(1e6 / (share * put_us), -3):,.0f}" if share else "no sample"
        print(f"| {name} | {100 * share:.1f} % | {share * put_us:.1f} | {saturation} |")


if __name__ == "__main__":
    main()
