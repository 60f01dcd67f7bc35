#!/usr/bin/env bash
# Installs the Helm chart in a real single-node Kubernetes cluster, then restarts, scales and wipes its pods. During upgrades, evictions and
# a drain, a second kube-apiserver writes to a keyspace, and no write may stall or fail for longer than 2 s.
#     kubelet.sh PONTOON PONTOON-OPERATOR [STAGE...]
# The stages are gitops, upgrade, scale and recovery; by default, all run.
# Needs Docker on cgroup v1, gcc, openssl, curl, helm, coredns, containerd, runc, the Kubernetes binaries in one directory, and the CNI
# plugins in CNI_PATH (default: /usr/lib/cni). The images are built from PONTOON, and the cluster's own etcd is a Pontoon store too.
# PREVIOUS_PONTOON names the server of release 0.3, from which the stage `upgrade` starts; by default, only the chart is that old.
# The node is a container without a network, which sees this machine's programs read-only. KEEP=1 keeps the logs.
set -euo pipefail
script=$(realpath "$0")
repository=$(realpath "${script%/*}/../..")
chart=$repository/deploy/helm/pontoon

if [[ ${1-} != --inside ]]; then
  pontoon=$(realpath "${1:?give the path of the pontoon binary}")
  work=$(mktemp -d)
  strip -o "$work/pontoon-operator" "${2:?give the path of the pontoon-operator binary}"
  git -C "$repository" archive 0ec00dae deploy | tar -x -C "$work"
  cp "${PREVIOUS_PONTOON:-$pontoon}" "$work/previous-pontoon"
  name=pontoon-kubelet-$$
  clean_up() {
    docker rm --force "$name" >/dev/null 2>&1 || true
    docker rmi "$name" >/dev/null || true
    if [[ -n ${KEEP-} ]]; then echo "logs: $work"; else rm -rf "$work"; fi
  }
  trap clean_up EXIT
  mkdir -p "$work"/image/{etc,tmp,run,opt,var/{lib,log}}
  for directory in bin sbin lib lib64; do ln -s "usr/$directory" "$work/image/$directory"; done
  ln -s /run "$work/image/var/run"
  cp /etc/{passwd,group,ld.so.cache,nsswitch.conf,os-release} "$work/image/etc"
  tar -C "$work/image" -c . | docker import - "$name" >/dev/null
  volumes=(--volume "$work:$work")
  for path in /usr /etc/alternatives "$repository" "$pontoon" "${CNI_PATH:-/usr/lib/cni}" "$(dirname "$(command -v kubelet)")/.."; do
    volumes+=(--volume "$(realpath "$path"):$(realpath "$path"):ro")
  done
  # What containerd and the kubelet need to create namespaces, mounts and cgroups inside the container.
  rights=(--cap-add={SYS_ADMIN,NET_ADMIN,SYS_PTRACE,DAC_READ_SEARCH} --security-opt={seccomp,systempaths}=unconfined)
  docker run --name "$name" --hostname node "${rights[@]}" --network none --cgroupns private "${volumes[@]}" \
    --env PATH --env CNI_PATH "$name" timeout 1500 "$script" --inside "$pontoon" "$work" "${@:3}"
  exit
fi
pontoon=$2
cd "$3"
stages=${*:4}
export HOME=$PWD KUBECONFIG=$PWD/kubeconfig

fail() {
  echo "FAILED: $*" >&2
  tail -n 5 last.log >&2 || true
  kubectl get pods --all-namespaces --output wide >&2 || true
  kubectl get events --all-namespaces --field-selector type=Warning | tail -n 10 >&2 || true
  exit 1
}

# Retries a command for up to four minutes.
eventually() {
  local deadline=$((SECONDS + 240))
  until "$@" >last.log 2>&1; do
    ((SECONDS < deadline)) || fail "$*"
    sleep 2
  done
}

# Prepares the node's mounts and network, and hides the host's kernel settings from the kubelet.
prepare_node() {
  # Overlay mounts do not nest, so containerd needs the host's file system.
  for directory in /run /var/log /var/lib; do
    mkdir -p "root$directory"
    mount --bind "root$directory" "$directory"
  done
  # The kubelet insists on these values, and they are not namespaced.
  for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    echo "${setting#*=}" >"root/${setting//\//.}"
    mount --bind "root/${setting//\//.}" "/proc/sys/${setting%=*}"
  done
  # New mounts show the container's cgroup as the root.
  umount --recursive /sys
  mount -t sysfs sysfs /sys
  mount -t tmpfs tmpfs /sys/fs/cgroup
  while IFS=: read -r _ controllers _; do
    [[ -n $controllers ]] || continue
    mkdir "/sys/fs/cgroup/${controllers#name=}"
    mount -t cgroup -o "${controllers/name=/none,name=}" cgroup "/sys/fs/cgroup/${controllers#name=}"
  done </proc/self/cgroup
  mount --make-rshared /
  # The kubelet watches the kernel log for OOM kills.
  touch /dev/kmsg
  ip link set lo up
  ip link add node0 type bridge
  ip address add 10.99.0.1/24 dev node0
  ip link set node0 up
  ip route add default dev node0
  echo "nameserver 10.99.0.1" >resolv.conf
  mount --bind resolv.conf /etc/resolv.conf
  echo "127.0.0.1 localhost" >hosts
  mount --bind hosts /etc/hosts
}

# Imports the directory $1 as the image $2, with the container configuration $3.
import_image() {
  mkdir "$1.image"
  tar -C "$1" -cf "$1.image/layer.tar" .
  local digest
  digest=$(sha256sum "$1.image/layer.tar" | cut -d' ' -f1)
  printf '{"architecture": "%s", "os": "linux", "config": %s, "rootfs": {"type": "layers", "diff_ids": ["sha256:%s"]}}' \
    "$(dpkg --print-architecture)" "$3" "$digest" >"$1.image/config.json"
  printf '[{"Config": "config.json", "RepoTags": ["%s"], "Layers": ["layer.tar"]}]' "$2" >"$1.image/manifest.json"
  tar -C "$1.image" -c config.json manifest.json layer.tar | ctr --namespace k8s.io images import - >/dev/null
}

start_containerd() {
  mkdir cni pause pontoon
  cat >cni/10-pods.conflist <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods0", "isDefaultGateway": true,
  "hairpinMode": true, "ipam": {"type": "host-local", "subnet": "10.98.0.0/24"}}]}
END
  cat >containerd.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "pause:local"
# Lowering a process's OOM score needs CAP_SYS_RESOURCE, which a sandboxed machine may lack.
restrict_oom_score_adj = true
disable_apparmor = true
cni = { bin_dir = "${CNI_PATH:-/usr/lib/cni}", conf_dir = "$PWD/cni" }
END
  containerd --config containerd.toml >containerd.log 2>&1 &
  eventually ctr version
  echo 'int pause(void); int main(void) { pause(); }' | gcc -static -x c -o pause/pause -
  import_image pause pause:local '{"Entrypoint": ["/pause"]}'
  strip -o pontoon/pontoon "$pontoon"
  cp pontoon-operator pontoon/
  # A dynamically linked binary needs its libraries.
  for library in $(ldd pontoon/* | grep -o '\s/[^ ]*' || true); do install -D "$library" "pontoon$library"; done
  # The settings of deploy/Dockerfile.
  install -d -m 1777 pontoon/tmp
  local settings='{"User": "65532:65532", "Entrypoint": ["/pontoon"], "Env": ["PONTOON_DATA_DIR=/data",
    "PONTOON_LISTEN_CLIENT=0.0.0.0:2379", "PONTOON_LISTEN_PEER=0.0.0.0:2380", "PONTOON_METRICS_LISTEN=0.0.0.0:2381"]}'
  import_image pontoon pontoon:local "$settings"
  cp -a pontoon previous
  strip -o previous/pontoon previous-pontoon
  import_image previous pontoon:previous "$settings"
}

start_api_server() {
  kube-apiserver --cert-dir pki --advertise-address 10.99.0.1 --token-auth-file tokens.csv \
    --service-cluster-ip-range 10.97.0.0/24 --service-account-issuer https://kubernetes.default.svc \
    --service-account-key-file accounts.key --service-account-signing-key-file accounts.key "$@" &
}

start_kubernetes() {
  "$pontoon" serve --data-dir etcd --listen-client 127.0.0.1:2379 --listen-peer 127.0.0.1:2380 >etcd.log 2>&1 &
  openssl genrsa -out accounts.key 2048 2>/dev/null
  echo 'test-token,admin,admin,system:masters' >tokens.csv
  start_api_server --etcd-servers http://127.0.0.1:2379 --kubelet-preferred-address-types InternalIP \
    --feature-gates PodTopologyLabelsAdmission=true >apiserver.log 2>&1
  {
    kubectl config set-cluster test --server https://127.0.0.1:6443 --insecure-skip-tls-verify
    kubectl config set-credentials admin --token test-token
    kubectl config set-context test --cluster test --user admin
    kubectl config use-context test
  } >/dev/null
  eventually kubectl get --raw /readyz
  kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --service-account-private-key-file accounts.key \
    --root-ca-file pki/apiserver.crt >controller-manager.log 2>&1 &
  kube-scheduler --kubeconfig kubeconfig --leader-elect=false >scheduler.log 2>&1 &
  # The connection tracking settings are not namespaced; zero leaves them alone.
  kube-proxy --kubeconfig kubeconfig --proxy-mode nftables --conntrack-max-per-core 0 --conntrack-tcp-timeout-established 0 \
    --conntrack-tcp-timeout-close-wait 0 --oom-score-adj 0 >proxy.log 2>&1 &
  printf '. {\n bind 10.99.0.1\n kubernetes cluster.local {\n kubeconfig %s test\n }\n}\n' "$KUBECONFIG" >Corefile
  coredns >coredns.log 2>&1 &
  cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [10.99.0.1]
clusterDomain: cluster.local
cgroupDriver: cgroupfs
failSwapOn: false
oomScoreAdj: 0
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 100Mi}
END
  kubelet --config kubelet.yaml --kubeconfig kubeconfig --node-ip 10.99.0.1 --node-labels topology.kubernetes.io/zone=zone-a \
    >kubelet.log 2>&1 &
  eventually kubectl wait --for condition=Ready node/node
  kubectl get nodes --output wide
}

add_volume() {
  mkdir -p "/var/lib/volumes/$1"
  kubectl apply --filename - >/dev/null <<END
apiVersion: v1
kind: PersistentVolume
metadata: {name: volume-$1}
spec:
  capacity: {storage: 20Gi}
  accessModes: [ReadWriteOnce]
  local: {path: /var/lib/volumes/$1}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}
END
}

install_chart() {
  helm upgrade --install pontoon "$chart" --namespace "$namespace" --set "$values" "$@" >/dev/null
}

# Deploys the chart as Argo CD does.
apply_chart() {
  helm template pontoon "$chart" --namespace "$namespace" --kube-version 1.34.0 --set "$values,separateNodes=false" "$@" |
    kubectl apply --filename - >/dev/null
}

in_pod() {
  kubectl exec "pontoon-$1" -- /pontoon "${@:2}"
}

# Succeeds if the StatefulSet has $1 pods that are up to date and ready.
is_rolled_out() {
  local generation
  generation=$(kubectl get statefulset/pontoon --output 'jsonpath={.metadata.generation}')
  [[ $(kubectl get statefulset/pontoon --output 'jsonpath={.status.observedGeneration} {.status.updatedReplicas} {.status.readyReplicas}') == \
    "$generation $1 $1" ]]
}

# Succeeds if $1 stores are up, all pods are ready, and `status --check` finds no problem.
is_healthy() {
  is_rolled_out "$1" &&
    [[ $(in_pod 0 store list --output json | grep -c '"alive": *true') == "$1" ]] && in_pod 0 status --check
}

# Runs a command outside the pods, through the Service's cluster IP, with the admin's Secret.
through_service() {
  "$pontoon" "$@" --endpoints "pontoon.$namespace.svc:${port:-2379}" --cacert admin/ca.crt --cert admin/tls.crt --key admin/tls.key
}

step() {
  echo "[${SECONDS}s] $*"
}

use_namespace() {
  namespace=$1
  kubectl create namespace "$namespace" >/dev/null
  kubectl config set-context test --namespace "$namespace" >/dev/null
}

# Waits for a new release, and creates the keyspace `tenant` in it.
create_tenant() {
  eventually is_healthy 3
  in_pod 0 keyspace create tenant
  mkdir -p admin
  for file in ca.crt tls.crt tls.key; do
    kubectl get secret pontoon-admin --output "go-template={{index .data \"$file\" | base64decode}}" >admin/$file
  done
  echo "$(kubectl get service pontoon --output 'jsonpath={.spec.clusterIP}') pontoon.$namespace.svc" >>hosts
  eventually through_service put kept yes --keyspace tenant
}

# Replaces the tenant's ConfigMap `probe`, or creates it if $1 is POST.
write_config_map() {
  local path=configmaps/probe
  [[ $1 != POST ]] || path=configmaps
  curl --silent --show-error --fail-with-body --insecure --noproxy '*' --max-time 10 --request "$1" \
    --header 'Authorization: Bearer test-token' --header 'Content-Type: application/json' \
    --data "{\"metadata\": {\"name\": \"probe\"}, \"data\": {\"at\": \"$EPOCHREALTIME\"}}" \
    "https://127.0.0.1:7443/api/v1/namespaces/default/$path"
}

start_tenant_api_server() {
  local files=$namespace-tenant
  port=2382 through_service keyspace credentials tenant --out-dir "$files" >/dev/null
  start_api_server --secure-port 7443 --etcd-servers "https://pontoon.$namespace.svc:2379" --etcd-cafile "$files/ca.pem" \
    --etcd-certfile "$files/client.pem" --etcd-keyfile "$files/client.key" >"$files.log" 2>&1
  tenant_api_server=$!
  eventually write_config_map POST
}

# Runs the command $2... while the tenant's API server writes. $1 describes it. An outage lasts from the start of a write until the
# next success, so a slow write counts too. A long one fails the run at its end.
under_writes() {
  step "$1"
  "${@:2}" &
  local procedure=$! written=0 failed=0 since= outage_ms longest_ms=0 deadline=$((SECONDS + 600))
  while kill -0 $procedure 2>/dev/null || [[ -n $since ]]; do
    ((SECONDS < deadline)) || fail "$1: timed out"
    since=${since:-${EPOCHREALTIME/./}}
    if write_config_map PUT >write.log 2>&1; then
      outage_ms=$(((${EPOCHREALTIME/./} - since) / 1000)) written=$((written + 1)) since=
      ((outage_ms <= longest_ms)) || longest_ms=$outage_ms
      ((outage_ms <= 1000)) || step "$(date +%T): an outage of $outage_ms ms has ended"
    else
      failed=$((failed + 1))
      step "$(date +%T): $(tr -s '\n ' ' ' <write.log)"
    fi
    sleep 0.2
  done
  wait $procedure || fail "$1"
  step "$written writes succeeded and $failed failed; the longest outage was $longest_ms ms"
  ((longest_ms <= 2000)) || long_outages+=("$1")
}

# Deploys with the command $1..., and waits until all pods are replaced.
roll_out() {
  "$@"
  # Argo CD and `helm --wait` follow this Deployment, so it must not be available earlier.
  kubectl rollout status deployment/pontoon-rollout --timeout 400s >last.log 2>&1 || fail "the rollout was not reported"
  is_rolled_out 3 || fail "the rollout was reported too early"
}

# Evicts each pod as soon as the disruption budget allows, as node drains do.
evict_in_turn() {
  for pod in pontoon-{0,1,2}; do
    printf '{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "%s"}}' "$pod" >eviction.json
    eventually kubectl create --raw "/api/v1/namespaces/$namespace/pods/$pod/eviction" --filename eviction.json
  done
  eventually is_healthy 3
}

# Drains the only node. That takes one store and one maintenance pod, and then waits until the node is uncordoned.
drain() {
  kubectl drain node --timeout 40s >drain.log 2>&1 || true
  cp drain.log last.log
  grep -q 'may not stop yet' drain.log || fail "the webhook refused no eviction"
  ! grep -v 'will retry after\|global timeout reached' drain.log | grep -qi 'internal error\|cannot delete' || fail "the drain ended early"
  [[ $(kubectl get statefulset/pontoon --output 'jsonpath={.status.readyReplicas}') == 2 ]] || fail "the drain did not take one store"
  kubectl uncordon node
  eventually is_healthy 3
}

# Succeeds if the stores present a certificate that expires within 31 days.
has_short_certificate() {
  openssl s_client -connect "pontoon.$namespace.svc:2379" </dev/null >presented.pem 2>/dev/null || true
  [[ $(openssl x509 -in presented.pem -checkend $((31 * 86400))) == *'will expire' ]]
}

# Makes the maintenance pods issue all certificates again, and waits until the stores use them.
renew() {
  install_chart --set tls.days=30
  eventually has_short_certificate
}

gitops() {
  step "helm template | kubectl apply"
  use_namespace gitops
  apply_chart
  create_tenant
  start_tenant_api_server
  under_writes "no change, as a baseline" sleep 20
  # The annotation restarts the pods, so new CAs would take effect.
  under_writes "helm template | kubectl apply again" roll_out apply_chart --set podAnnotations.sync=second
  kill -KILL "$tenant_api_server"
  kubectl delete namespace gitops --timeout 240s
}

upgrade() {
  step "helm install of release 0.3"
  use_namespace db
  chart=$PWD/deploy/helm/pontoon install_chart --set image.tag=previous
  create_tenant
  start_tenant_api_server
  under_writes "upgrade to this chart" roll_out install_chart
  under_writes "a renewal" renew
  under_writes "evictions" evict_in_turn
  under_writes "a drain" drain
  kill -KILL "$tenant_api_server"
}

# Applies the resource $1 with the spec $2, and writes its Secret to the directory $1.
add_keyspace() {
  printf 'apiVersion: pontoon.dev/v1alpha1\nkind: Keyspace\nmetadata: {name: %s}\nspec: %s\n' "$1" "$2" |
    kubectl apply --namespace team --filename -
  eventually kubectl wait --namespace team --for condition=Ready "keyspace/$1"
  mkdir "$1"
  for file in endpoints ca.crt tls.crt tls.key; do
    kubectl get secret --namespace team "$1-etcd-client" --output "go-template={{index .data \"$file\" | base64decode}}" >"$1/$file"
  done
  local service
  service=$(kubectl get --namespace team "keyspace/$1" --output 'jsonpath={.status.keyspaceName}')
  echo "$(kubectl get service "$service" --output 'jsonpath={.spec.clusterIP}') $service.db.svc" >>hosts
}

with_secret() {
  "$pontoon" "${@:2}" --endpoints "$(<"$1/endpoints")" --cacert "$1/ca.crt" --cert "$1/tls.crt" --key "$1/tls.key"
}

# Succeeds if the Service of the resource $1 has three endpoints.
leads_to_three_stores() {
  local service
  service=$(kubectl get --namespace team "keyspace/$1" --output 'jsonpath={.status.keyspaceName}')
  [[ $(kubectl get endpointslices --selector "kubernetes.io/service-name=$service" --output 'jsonpath={..addresses[0]}' | wc -w) == 3 ]]
}

is_replaced() {
  is_healthy 4 && ! in_pod 0 store list | grep "$1"
}

scale() {
  if [[ ${namespace-} != db ]]; then
    use_namespace db
    values+=,separateNodes=false
    install_chart --wait
    create_tenant
  fi

  # The probes must work without a certificate.
  values+=",extraArgs={--metrics-client-ca=/tls/client/ca.crt}"
  step "scale out to four stores"
  install_chart --set replicas=4 --wait --timeout 400s
  is_rolled_out 4 || fail "Helm did not wait for the rollout"
  eventually is_healthy 4

  step "lose the volume of pontoon-1"
  local old_store
  old_store=$(in_pod 0 store list | awk '/pontoon-1 / { print }' | grep -o '[0-9a-f]\{16\}')
  kubectl delete pvc data-pontoon-1 --wait=false
  kubectl delete pod pontoon-1
  eventually is_replaced "$old_store"
  in_pod 0 store list
  [[ $(through_service get kept --keyspace tenant) == yes ]] || fail "the key is lost"

  step "Keyspace resources"
  values+=,operator.routeToReplicas=true
  install_chart --set replicas=4,operator.enabled=true
  kubectl create namespace team
  add_keyspace first '{quota: 1Gi}'
  eventually leads_to_three_stores first
  eventually with_secret first put kept yes
  add_keyspace copy '{source: {clone: {name: first}}}'
  kubectl get keyspaces --namespace team

  step "scale down to three stores, and out again"
  install_chart --set replicas=3,operator.enabled=true
  eventually is_healthy 3
  install_chart --set replicas=4,operator.enabled=true
  eventually is_healthy 4
  eventually with_secret copy get kept
  [[ $(<last.log) == yes ]] || fail "the clone's key is lost"
  kubectl delete namespace team --timeout 240s
}

# Runs the chart's recovery Job for the step $1, with the further flags $2...
recovery_job() {
  helm template pontoon "$chart" --namespace "$namespace" --show-only templates/recovery.yaml --set "$values" \
    --set 'recovery.survivors={pontoon-2}' "${@:2}" | kubectl create --filename -
  kubectl wait "job/pontoon-recovery-$1" --for condition=complete --timeout 2m || fail "$(kubectl logs "job/pontoon-recovery-$1")"
}

# Follows "With the Helm chart" in docs/src/disaster.md.
recovery() {
  step "lose two of three volumes"
  use_namespace lost
  install_chart --set separateNodes=false
  create_tenant
  eventually in_pod 2 get kept --keyspace tenant
  kubectl scale statefulset --selector app.kubernetes.io/instance=pontoon --replicas 0
  kubectl wait pod/pontoon-2 --for delete --timeout 2m
  recovery_job plan
  recovery_job apply --set "recovery.confirm=$(kubectl logs job/pontoon-recovery-plan | grep -o 'give-up-[0-9a-f-]*')" \
    --set recovery.note="two disks failed"
  kubectl delete job pontoon-recovery-plan pontoon-recovery-apply
  kubectl delete pvc data-pontoon-0 data-pontoon-1 --ignore-not-found
  kubectl scale statefulset pontoon --replicas 3
  eventually is_healthy 3
  [[ $(through_service get kept --keyspace tenant) == yes ]] || fail "the key is lost"
}

values=image.tag=local,resources.requests.cpu=10m
long_outages=()
prepare_node
start_containerd
start_kubernetes
for volume in {1..15}; do add_volume "$volume"; done
for stage in ${stages:-gitops upgrade scale recovery}; do
  case $stage in
    gitops | upgrade | scale | recovery) $stage ;;
    *) fail "there is no stage $stage" ;;
  esac
done
((${#long_outages[@]} == 0)) || fail "an outage lasted longer than 2 s during: ${long_outages[*]}"
step "passed"
