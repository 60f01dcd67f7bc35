#!/usr/bin/env bash
# Patroni with two PostgreSQL servers, whose leader key, members and configuration are in Pontoon, by way of its JSON gateway:
# `patroni.sh PATRONI PATRONICTL PORT STORE_PID DIRECTORY`. Fails at the first thing that does not happen in time.
set -euo pipefail

patroni=$1 patronictl=$2 etcd=$3 store=$4 dir=$5
bin=${POSTGRES_BIN:-$(ls -d /usr/lib/postgresql/*/bin | tail -1)}
api=(${PATRONI_API_PORTS:-18008 18009})
postgres=(${POSTGRES_PORTS:-15432 15433})
declare -A pids=()

# PostgreSQL does not run as root. Takes the place of the shell that calls it. Patroni starts its own Python again, which may be where
# only root may look.
become_user() {
    if [ "$(id -u)" = 0 ]; then
        exec setpriv --reuid postgres --regid postgres --clear-groups --inh-caps +dac_read_search \
            --ambient-caps +dac_read_search "$@"
    fi
    exec "$@"
}

as_user() { (become_user "$@"); }

stop() {
    for pid in "${pids[@]}"; do
        kill "$pid" 2>/dev/null || true
        wait "$pid" 2>/dev/null || true
    done
}
trap stop EXIT

configure() {
    cat >"$dir/p$1.yml" <<END
scope: trial
name: p$1
restapi: {listen: "127.0.0.1:${api[$1]}", connect_address: "127.0.0.1:${api[$1]}"}
etcd3: {host: "127.0.0.1:$etcd"}
bootstrap:
  dcs: {ttl: 20, loop_wait: 2, retry_timeout: 8, postgresql: {use_pg_rewind: true}}
  initdb: [{encoding: UTF8}, {locale: C}, data-checksums]
postgresql:
  listen: 127.0.0.1:${postgres[$1]}
  connect_address: 127.0.0.1:${postgres[$1]}
  data_dir: $dir/data$1
  bin_dir: $bin
  pgpass: $dir/pgpass$1
  pg_hba: ["local all all trust", "host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"]
  authentication:
    superuser: {username: postgres, password: x}
    replication: {username: replicator, password: x}
    rewind: {username: rewinder, password: x}
  parameters: {unix_socket_directories: "$dir"}
END
}

start() {
    become_user "$patroni" "$dir/p$1.yml" >>"$dir/p$1.log" 2>&1 &
    pids[$1]=$!
}

# A member's role as it reports it: leader, replica, or nothing.
role() {
    curl -s --max-time 2 "http://127.0.0.1:${api[$1]}/patroni" | grep -o '"role": *"[a-z_]*"' | cut -d'"' -f4 |
        sed 's/master\|primary/leader/' || true
}

# Waits until a command succeeds.
within() {
    local seconds=$1 what=$2
    shift 2
    for _ in $(seq 1 $((seconds * 5))); do
        if "$@" >/dev/null 2>&1; then
            echo "patroni: $what"
            return
        fi
        sleep 0.2
    done
    tail -n 20 "$dir"/p?.log >&2
    echo "patroni: not within $seconds s: $what" >&2
    exit 1
}

leads() { [ "$(role "$1")" = leader ]; }
follows() { curl -sf --max-time 2 "http://127.0.0.1:${api[$1]}/replica?lag=1MB"; }
sql() { "$bin/psql" -h 127.0.0.1 -p "${postgres[$1]}" -U postgres -qAtc "$2" postgres; }
has() { [ "$(sql "$1" 'select count(*) from t')" = "$2" ]; }

chown "$(as_user id -u)" "$dir"
configure 0
configure 1
start 0
within 120 'the first server leads' leads 0
start 1
within 120 'the second follows' follows 1
sql 0 'create table t (n int); insert into t values (1)'
within 60 'it has what was written' has 1 1

as_user "$patronictl" -c "$dir/p0.yml" switchover trial --leader p0 --candidate p1 --force >"$dir/switchover" 2>&1 ||
    { cat "$dir/switchover" >&2; exit 1; }
within 60 'switch-over: the second leads' leads 1
within 90 'switch-over: the first follows' follows 0
sql 1 'insert into t values (2)'
within 60 'switch-over: it has what was written' has 0 2

# Patroni first: it would start the server again.
kill -9 "${pids[1]}" "$(head -1 "$dir/data1/postmaster.pid")"
wait "${pids[1]}" 2>/dev/null || true
within 60 'the primary was killed: the other leads' leads 0
sql 0 'insert into t values (3)'
start 1
within 120 'the killed one is back and follows' follows 1
within 60 'it has what was written meanwhile' has 1 3

kill -9 "$store"
sql 0 'insert into t values (4)'
# Longer than the leader key lives without a renewal.
sleep 25
within 1 'a store was killed: the same server leads' leads 0
within 60 'a store was killed: the other follows' has 1 4
echo 'patroni: all is well'
