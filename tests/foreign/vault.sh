#!/usr/bin/env bash
# Runs Vault with its default etcd settings on three stores, and kills each store in turn while Vault reads and writes.
#     vault.sh PONTOON
# Needs root, vault and etcdctl. Everything runs in private network, mount and PID namespaces, and ends with the script.
set -euo pipefail
if [[ ${1-} != --inside ]]; then
  pontoon=$(realpath "${1:?give the path of the pontoon binary}")
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  timeout 600 unshare --net --mount --pid --fork --kill-child --mount-proc "$0" --inside "$pontoon" "$work"
  exit
fi
pontoon=$2
cd "$3"
export HOME=$PWD VAULT_ADDR=http://127.0.0.1:8200 ETCDCTL_API=3
unset VAULT_TOKEN PONTOON_TOKEN HTTP_PROXY HTTPS_PROXY http_proxy https_proxy
ip link set lo up

# The DNS records of docs/src/kubernetes.md, and one name for all stores. All stores use the same port.
for n in 1 2 3; do echo "127.0.0.1$n vault.n$n.db.example vault.db.example"; done >hosts
mount --bind hosts /etc/hosts

declare -A pids

fail() {
  echo "FAILED: $*" >&2
  tail -n 15 ./*.log >&2
  exit 1
}

# Retries a command for up to a minute.
eventually() {
  local deadline=$((SECONDS + 60))
  until "$@" >last.log 2>&1; do
    ((SECONDS < deadline)) || fail "$*"
    sleep 0.1
  done
}

start_store() {
  if [[ $security == tls ]]; then
    "$pontoon" serve --config "pontoon-cluster/stores/n$1/pontoon.toml" >>"n$1.log" 2>&1 &
  else
    "$pontoon" serve --name "n$1" --data-dir "n$1" --listen-client "127.0.0.1$1:2379" --listen-peer "127.0.0.1$1:2380" \
      --initial-cluster n1=127.0.0.11:2380,n2=127.0.0.12:2380,n3=127.0.0.13:2380 >>"n$1.log" 2>&1 &
  fi
  pids[$1]=$!
}

kill_process() {
  kill -9 "${pids[$1]}"
  wait "${pids[$1]}" 2>/dev/null || true
}

# Prints how many endpoints `etcdctl endpoint health --cluster` finds in the given state.
endpoints_that_are() {
  etcdctl --endpoints "$endpoints" "${etcdctl_tls[@]}" --command-timeout 2s endpoint health --cluster 2>&1 |
    grep -c "is $1" || true
}

all_are_healthy() {
  [[ $(endpoints_that_are healthy) == 3 ]]
}

# Runs one scenario: `tls` or `plaintext`, and the endpoints that Vault is given.
scenario() {
  security=$1 endpoints=$2 etcdctl_tls=()
  local vault_tls='' n
  echo "== $security, $endpoints"
  cd "$(mktemp -d "$HOME/run.XXXX")"
  unset PONTOON_CONFIG PONTOON_ENDPOINTS
  if [[ $security == tls ]]; then
    "$pontoon" init n1=127.0.0.11 n2=127.0.0.12 n3=127.0.0.13 --domain db.example >/dev/null
    # On one machine the stores cannot share the address of the metrics listener.
    sed -i '/^metrics_listen/d' pontoon-cluster/stores/*/pontoon.toml
  fi
  for n in 1 2 3; do start_store $n; done
  if [[ $security == tls ]]; then
    local admin=(--config pontoon-cluster/admin/pontoon.toml) files=$PWD/vault-credentials
    eventually "$pontoon" "${admin[@]}" keyspace credentials vault --create
    vault_tls=", \"tls_ca_file\": \"$files/ca.pem\", \"tls_cert_file\": \"$files/client.pem\", \"tls_key_file\": \"$files/client.key\""
    etcdctl_tls=(--cacert "$files/ca.pem" --cert "$files/client.pem" --key "$files/client.key")
  else
    eventually "$pontoon" --endpoints 127.0.0.11:2379 keyspace create vault
  fi
  eventually all_are_healthy
  etcdctl --endpoints "$endpoints" "${etcdctl_tls[@]}" member list | cut -d, -f3,5

  cat >vault.json <<END
{
  "storage": {"etcd": {"address": "$endpoints"$vault_tls}},
  "listener": {"tcp": {"address": "127.0.0.1:8200", "tls_disable": true}},
  "disable_mlock": true
}
END
  vault server -config vault.json >vault.log 2>&1 &
  pids[vault]=$!
  eventually vault operator init -key-shares 1 -key-threshold 1
  local unseal_key
  unseal_key=$(sed -n 's/^Unseal Key 1: //p' last.log)
  VAULT_TOKEN=$(sed -n 's/^Initial Root Token: //p' last.log)
  export VAULT_TOKEN
  eventually vault operator unseal "$unseal_key"
  eventually vault secrets enable -path secret kv

  for n in 1 2 3; do
    kill_process $n
    # No retries: every request must succeed while the store is down.
    for i in 1 2 3 4 5; do
      VAULT_MAX_RETRIES=0 vault write "secret/$n-$i" "value=$n-$i" >last.log 2>&1 || fail "write $i without n$n"
    done
    [[ $(endpoints_that_are healthy) == 2 && $(endpoints_that_are unhealthy) -ge 1 ]] || fail "etcdctl does not see that n$n is down"
    echo "n$n is down: Vault wrote 5 of 5 secrets, and etcdctl reports 2 healthy members"
    start_store $n
    eventually all_are_healthy
  done

  # A restart empties Vault's cache, so these reads come from the stores. One of them is down during that start.
  kill_process vault
  kill_process 1
  vault server -config vault.json >>vault.log 2>&1 &
  pids[vault]=$!
  eventually vault operator unseal "$unseal_key"
  for secret in {1..3}-{1..5}; do
    [[ $(vault read -field value "secret/$secret") == "$secret" ]] || fail "secret/$secret is lost"
  done
  echo "Vault restarted without n1, and read all 15 secrets"
  for n in vault 2 3; do kill_process $n; done
}

scenario tls https://vault.n1.db.example:2379,https://vault.n2.db.example:2379,https://vault.n3.db.example:2379
scenario plaintext http://vault.n1.db.example:2379,http://vault.n2.db.example:2379,http://vault.n3.db.example:2379
scenario plaintext http://vault.db.example:2379
