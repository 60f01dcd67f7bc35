# Shortcuts. Each recipe is a plain command that also works when typed; `just` is not needed to build, test or run.
# `pontoon-torture` and the scripts have their own `--help`, and no recipe.

# Lists the recipes.
default:
    @just --list

# The checks that need no root, Docker or further tools. `.ci/run` has all of them.
verify:
    .ci/check-links
    cargo fmt --all --check
    .ci/check-modules
    cargo clippy --workspace --all-targets --all-features --locked -- -D warnings
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --locked --quiet
    cargo test --locked
    @if cargo deny --version >/dev/null 2>&1; then cargo deny --locked check; \
     else echo "cargo-deny is not installed: licences, advisories and sources are not checked"; fi

# Applies the fixes of rustfmt and clippy.
fix:
    cargo clippy --workspace --all-targets --all-features --fix --allow-dirty --allow-staged
    cargo fmt --all

# The README's test command: the product crates' tests, and a core of tests with real stores.
test *arguments:
    cargo test --locked {{arguments}}

# All Rust tests, with the end-to-end tests and the simulations.
test-all *arguments:
    cargo test --workspace --locked {{arguments}}

# Migration against the etcd on the PATH: a sweep over all page boundaries of its files, and random imports and exports under faults.
etcd-interop seeds="10":
    PONTOON_SWEEP=all PONTOON_SEEDS={{seeds}} cargo test --locked -p pontoon-e2e real_etcd:: -- --nocapture

# The web console: type checks of its scripts (needs tsc), then tests in Chromium against a mock and against real stores.
console *flags:
    tsc -p crates/console/jsconfig.json
    cargo build --locked -p pontoon-server
    crates/console/tests/browser/run {{flags}}

# The Helm chart and the Keyspace controller in a real kube-apiserver: all scenarios, then 200 resources. See `--help`.
operator *flags:
    cargo build --release --locked -p pontoon-server
    cargo build --locked --manifest-path operator/Cargo.toml
    operator/e2e/run.py target/release/pontoon operator/target/debug/pontoon-operator {{flags}}

# Vault with its default settings, while each store is killed in turn; needs root, vault and etcdctl.
vault:
    cargo build --locked -p pontoon-server
    tests/foreign/vault.sh target/debug/pontoon

# The Helm chart in a real single-node Kubernetes cluster; the script lists what it needs. Set PREVIOUS_PONTOON to upgrade from 0.3's server.
kubelet:
    cargo build --locked -p pontoon-server
    cargo build --locked --manifest-path operator/Cargo.toml
    tests/foreign/kubelet.sh target/debug/pontoon operator/target/debug/pontoon-operator

# Loads a running cluster (`pontoon dev`, or etcd) with 1, 64 and 256 clients in turn.
bench endpoints="127.0.0.1:2379,127.0.0.1:22379,127.0.0.1:32379" duration="10s":
    cargo build --release --locked -p pontoon-server
    for clients in 1 64 256; do \
        target/release/pontoon bench put --clients $clients --value-size 256 --duration {{duration}} \
            --endpoints {{endpoints}} || exit 1; \
    done

# Model-checks small groups of the real consensus core, with a time limit in seconds for each model.
explore seconds="120" *models:
    cargo build --release --locked -p pontoon-sim --bin pontoon-explore
    target/release/pontoon-explore --seconds-max {{seconds}} {{models}}

# Mutation tests of the Raft core: the model checker must detect each deliberate bug.
mutants *mutations:
    cargo build --release --locked -p pontoon-sim --bin pontoon-mutants
    target/release/pontoon-mutants {{mutations}}

# Runs simulation seeds for the given time, from a different first seed each day; stops at the first violation.
soak seconds="600" first=`date +%j0000000`:
    cargo build --release --locked -p pontoon-sim --bin pontoon-seeds
    target/release/pontoon-seeds --first $(expr {{first}} + 0) --seconds {{seconds}}

# Simulates nodes, transport and log stores for some seconds, with other seeds each day; reports the simulation's speed.
soak-nodes seconds="600" first=`date +%j0000000` *flags:
    cargo run --release --locked -p pontoon-node-sim -- --first {{first}} --seconds {{seconds}} {{flags}}

# The same for whole stores: keyspaces, the registry, replica placement and continuous backup.
soak-stores seconds="600" first=`date +%j0000000` *flags:
    cargo run --release --locked -p pontoon-store-sim -- --first {{first}} --seconds {{seconds}} {{flags}}

# Flow control: 2,000 seeds of 100,000 events, every invariant after each event. Minutes.
soak-flow seeds="2000" events="100000" first="1":
    PONTOON_FLOW_FIRST={{first}} PONTOON_FLOW_SEEDS={{seeds}} PONTOON_FLOW_EVENTS={{events}} \
        cargo test --release --locked -p pontoon-flow --test all simulation:: -- --nocapture

# Mutation tests of flow control: its tests must detect each deliberate bug.
mutants-flow *mutations:
    cargo run --locked -p pontoon-sim --bin pontoon-mutants -- --flow {{mutations}}

# Mutation tests of the runtime: its simulation must detect each former bug within ten minutes.
mutants-nodes *mutations:
    cargo run --locked -p pontoon-sim --bin pontoon-mutants -- --nodes {{mutations}}

# Moves the leadership of a running cluster every 300 ms, under a leader-only client that writes.
leader-moves endpoints="127.0.0.1:2379,127.0.0.1:22379,127.0.0.1:32379" seconds="60":
    cargo run --release --locked -p pontoon-client --example figures -- moves {{endpoints}} {{seconds}}

# All remotes of a client refuse: how often it tries, and how often it may.
all-down seconds="60":
    cargo run --release --locked -p pontoon-client --example figures -- down {{seconds}}

# Repeats the torture test with a new seed until it fails; the last line of output has the seed.
soak-torture rounds="100" seconds="60":
    cargo build --release --locked -p pontoon-server -p pontoon-torture
    for seed in $(seq 1 {{rounds}}); do \
        echo "soak: seed $seed"; \
        target/release/pontoon-torture --pontoon target/release/pontoon --seconds {{seconds}} --seed $seed || exit 1; \
    done

# 500 kills of a writing process, most of them during checkpoints, segment rollovers and rewrites of sled.
kill-storage rounds="500":
    PONTOON_CRASH_ROUNDS={{rounds}} cargo test --release --locked -p pontoon-storage --test all crash:: -- --nocapture

# 1,000 flipped bits in each kind of file (keyspace snapshots too), and power cuts over many seeds. A debug build: overflows are checked as well.
damage-storage flips="1000" seeds="40":
    PONTOON_FLIPS={{flips}} cargo test --locked -p pontoon-storage --test all a_flipped_bit -- --nocapture
    PONTOON_FLIPS={{flips}} cargo test --locked -p pontoon-kv --test all a_damaged_or_unfinished -- --nocapture
    PONTOON_POWER_SEEDS={{seeds}} cargo test --locked -p pontoon-storage --test all power_cut_sled:: -- --nocapture

# A million entries appended and compacted: the disk must not grow without end.
space-storage:
    PONTOON_SPACE_ENTRIES=100000 cargo test --release --locked -p pontoon-storage --test all ten_times -- --nocapture

# The log store on a real file system of 128 MiB that fills up, and a whole cluster on one of 1 GiB (as root: they are
# mounted over a loop device).
small-disk:
    #!/usr/bin/env bash
    set -euo pipefail
    dir=$(mktemp -d)
    truncate -s 128M "$dir/image"
    mkfs.ext4 -q -m 0 "$dir/image"
    mkdir "$dir/mounted"
    mount -o loop "$dir/image" "$dir/mounted"
    trap 'umount "$dir/mounted"; rm -rf "$dir"' EXIT
    PONTOON_SMALL_DISK="$dir/mounted" cargo test --locked -p pontoon-storage --test all small_real -- --ignored --nocapture
    umount "$dir/mounted"
    truncate -s 1G "$dir/image"
    mkfs.ext4 -q -F -m 0 "$dir/image"
    mount -o loop "$dir/image" "$dir/mounted"
    cargo test --locked -p pontoon-e2e --no-run
    TMPDIR="$dir/mounted" PONTOON_SMALL_DISK="$dir/mounted" \
        cargo test --locked -p pontoon-e2e full_disk -- --ignored --nocapture
    cargo test --locked -p pontoon-e2e full_xfs_or_btrfs_disk -- --ignored

# Fuzzes the opening of a log store (needs cargo-fuzz). No single allocation may have 64 MiB. The variable lets the pinned
# compiler do what fuzzing needs and only nightly ones do otherwise.
fuzz-storage seconds="300":
    RUSTC_BOOTSTRAP=1 cargo fuzz run open -- -max_total_time={{seconds}} -rss_limit_mb=1024 -malloc_limit_mb=64

# Fuzzes the decoder of peer frames, with the same requirements and limits.
fuzz-transport seconds="300":
    RUSTC_BOOTSTRAP=1 cargo fuzz run gate -- -max_total_time={{seconds}} -rss_limit_mb=1024 -malloc_limit_mb=64

# Fuzzes another parser, with the same requirements and limits: http2, hpack, json, etcd_file, backup or engine.
fuzz target seconds="300":
    RUSTC_BOOTSTRAP=1 cargo fuzz run {{target}} -- -max_total_time={{seconds}} -rss_limit_mb=1024 -malloc_limit_mb=64

# Benchmarks the Raft core in memory against raft-rs and openraft (a crate outside the workspace, which compiles for minutes).
bench-raft:
    cargo bench --locked -p pontoon-raft-core
    cargo run --release --locked --manifest-path benches/raft-compare/Cargo.toml
