#!/usr/bin/env bash
# `make helm-test`: checks the Helm chart and nodes.sh, the script that changes nodes. Usage: test.sh BINARY
#
# 1. helm lint and helm template succeed with the default values and with those of helm/test-values.yaml.
# 2. A real Kubernetes API server accepts every object, at the installation and when the number of nodes changes. No
#    pods run, because there is no kubelet.
# 3. nodes.sh adds, replaces and removes nodes of a real datacenter. The test acts as the kubelet: it runs a process
#    for each pod, with the files of the pod's Secret.
#
# The tools (helm, kubectl, kube-apiserver, etcd) are taken from the PATH, or installed once from conda-forge with
# micromamba. Where neither is possible, the test is reported as skipped.
set -euo pipefail
binary=$(realpath "${1:?usage: test.sh BINARY}")
cd "$(dirname "$0")"
wait_s=300 # only to detect hangs: the machine may run other tests
work=$(mktemp -d)
pids=()
clean_up() {
    [ ${#pids[@]} = 0 ] || kill -9 "${pids[@]}" 2>/dev/null || true
    wait 2>/dev/null || true
    rm -rf "$work"
}
trap clean_up EXIT
. ../../.ci/skipped.sh
fail() {
    tail -n 5 "$work"/*.log >&2 || true
    echo "helm: FAILED: $1" >&2
    exit 1
}
wait_until() { # wait_until WHAT COMMAND...
    local what=$1 waited
    shift
    for ((waited = 0; waited < wait_s * 2; waited++)); do
        "$@" >/dev/null 2>&1 && return 0
        sleep 0.5
    done
    fail "it took too long until $what"
}

. ./tools.sh
use_kubernetes helm

echo "== lint and template"
version=$(sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"/\1/p' ../../Cargo.toml)
grep -qx "appVersion: $version" meridian/Chart.yaml ||
    fail "appVersion in Chart.yaml should be $version, as in Cargo.toml"
for values in meridian/values.yaml test-values.yaml; do
    helm lint --strict --quiet meridian -f "$values" || fail "helm lint with $values"
    helm template test meridian --namespace meridian -f "$values" >"$work/manifests.yaml"
done
helm template test meridian --set 'datacenters[0].name=DC_A' >/dev/null 2>&1 &&
    fail "an invalid datacenter name should be refused"
grep -q 'path: dc-b-1/tls/node.key' "$work/manifests.yaml" || fail "the Secrets of the nodes are not mounted"

echo "== a Kubernetes API server"
# Finds a range of ports that no other test uses. The range stays locked until this script ends. The locks are the same
# as in tests/src/ports.rs.
locks="${TMPDIR:-/tmp}/meridian-test-ports-$(id -u)"
mkdir -p "$locks"
is_free() { # FIRST_PORT
    python3 -c 'import socket, sys
for port in range(int(sys.argv[1]), int(sys.argv[1]) + 300):
    socket.socket().bind(("127.0.0.1", port))' "$1" 2>/dev/null
}
for ((port_base = 10000; ; port_base += 300)); do
    [ "$port_base" -lt 32000 ] || fail "no free range of ports"
    exec 8>"$locks/$port_base"
    flock -n 8 && is_free "$port_base" && break
done
# The nodes use the first hundred ports of the range.
api_port=$((port_base + 100)) etcd_port=$((port_base + 101)) peer_port=$((port_base + 102))
etcd --data-dir "$work/etcd" --listen-client-urls "http://127.0.0.1:$etcd_port" \
    --advertise-client-urls "http://127.0.0.1:$etcd_port" \
    --listen-peer-urls "http://127.0.0.1:$peer_port" --initial-advertise-peer-urls "http://127.0.0.1:$peer_port" \
    --initial-cluster "default=http://127.0.0.1:$peer_port" >"$work/etcd.log" 2>&1 &
pids+=($!)
openssl genrsa -out "$work/accounts.key" 2048 2>/dev/null
token=$(od -An -N16 -tx1 /dev/urandom | tr -d ' \n')
echo "$token,admin,admin,system:masters" >"$work/tokens"
kube-apiserver --etcd-servers "http://127.0.0.1:$etcd_port" --bind-address 127.0.0.1 --secure-port "$api_port" \
    --cert-dir "$work/certificates" --service-cluster-ip-range 10.0.0.0/16 --token-auth-file "$work/tokens" \
    --allow-privileged \
    --authorization-mode RBAC --disable-admission-plugins ServiceAccount --service-account-issuer https://localhost \
    --service-account-key-file "$work/accounts.key" --service-account-signing-key-file "$work/accounts.key" \
    >"$work/apiserver.log" 2>&1 &
pids+=($!)
export KUBECONFIG="$work/kubeconfig"
kubectl config set-cluster test --server "https://127.0.0.1:$api_port" --insecure-skip-tls-verify >/dev/null
kubectl config set-credentials admin --token "$token" >/dev/null
kubectl config set-context test --cluster test --user admin --namespace meridian >/dev/null
kubectl config use-context test >/dev/null
wait_until "the API server responds" kubectl get --raw /readyz
kubectl create namespace meridian >/dev/null
# The kinds of the Prometheus Operator, without their schemas.
for kind in ServiceMonitor PrometheusRule; do
    kubectl create -f - >/dev/null <<END
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: ${kind,,}s.monitoring.coreos.com}
spec:
  group: monitoring.coreos.com
  scope: Namespaced
  names: {kind: $kind, plural: ${kind,,}s}
  versions:
    - {name: v1, served: true, storage: true,
       schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
END
    wait_until "the API server knows $kind" kubectl get "${kind,,}s"
done
for values in meridian/values.yaml test-values.yaml; do
    helm template test meridian --namespace meridian -f "$values" |
        kubectl apply --server-side --dry-run=server --validate=strict -f - >"$work/accepted" ||
        fail "the API server refuses an object with $values"
done
sed 's/ (server dry run)//; s/^/   /' "$work/accepted"
helm install test meridian --namespace meridian -f test-values.yaml >"$work/notes" || fail "helm install"
[ "$(kubectl get service dc-a-clients -o 'jsonpath={.spec.ports[*].name}')" = s3 ] ||
    fail "the Service for clients should have only the S3 port"
helm template test meridian -s templates/network-policy.yaml | grep -q 'port: 9001' &&
    fail "the network policy should not open the REST port by default"
[ "$(kubectl get services -l meridian/service=nodes,meridian/datacenter=dc-a -o name)" = service/dc-a ] ||
    fail "the ServiceMonitor should find each node once"
rules=$(kubectl get prometheusrule -l release=prometheus -o yaml | grep -c ' alert: ')
[ "$rules" = "$(grep -c ' alert: ' meridian/alerts.yml)" ] ||
    fail "the chart should have all alert rules"
agent() { kubectl get daemonset meridian-csi-agent -o "jsonpath={.spec$1}"; }
[ "$(agent .updateStrategy.type)" = OnDelete ] || fail "an upgrade should not replace the agents"
printf 'a"\\' | tee "$work/MERIDIAN_ACCESS_KEY" >"$work/MERIDIAN_SECRET_KEY"
connect='.template.spec.initContainers[0].command'
sh -euc "$(agent "${connect}[2]" | sed -E "s#/(keys|cluster)/#$work/#g")" "$(agent "${connect}[3]")"
[[ "$("$binary" workers --node dc-a-3 --ready-file "$work/ready.json" 2>&1)" = *//dc-a-3.dc-a.meridian.svc* ]] ||
    fail "the agent should get the addresses of all nodes"
[[ "$(helm template test meridian -f test-values.yaml --set csi.snapshotClass=s)" = */csi-snapshotter:* ]] ||
    fail "a snapshot class should add its sidecar"
template() { kubectl get statefulset dc-a -o 'jsonpath={.spec.template}'; }
before=$(template)
helm upgrade test meridian --namespace meridian -f test-values.yaml --set 'datacenters[0].nodes=4' >/dev/null ||
    fail "helm upgrade"
[ "$(template)" = "$before" ] || fail "adding a node should not restart the existing nodes"
helm upgrade test meridian --namespace meridian -f test-values.yaml >/dev/null

echo "== nodes are added, replaced and removed"
mkdir "$work/bin" "$work/pods"
ln -s "$binary" "$work/bin/meridian"
export PATH="$work/bin:$PATH" MERIDIAN_NODE_ADDRESS=127.0.0.1 MERIDIAN_PUBLIC_ADDRESS=127.0.0.1
export MERIDIAN_READY_FILE="$work/cluster/ready.json"
meridian init --dir "$work/cluster" --datacenters 1 --nodes 3 --partitions 2 --port-base "$port_base" >/dev/null
./nodes.sh secrets "$work/cluster"
kubectl create secret generic kms --from-literal=kms-token=example >/dev/null
kubectl create configmap oidc --from-file=oidc.pem="$work/cluster/ca/ca.pem" >/dev/null

declare -A running
pod_spec() { kubectl get statefulset dc-a -o "jsonpath={.spec.template.spec$1}"; }
# Runs a pod as the kubelet would: with the files of its Secret, the init container, and its disk.
run_pod() {
    local pod=$1 home="$work/pods/$1" path file
    rm -rf "$home/cluster" "$home/nodes" "$home/files"
    mkdir -p "$home/cluster" "$home/files"
    local sources='.volumes[?(@.name=="files")].projected.sources[*]'
    kubectl get secret "$(pod_spec "$sources.secret.name")" -o 'jsonpath={.data.kms-token}' |
        base64 -d >"$home/files/kms-token"
    kubectl get configmap "$(pod_spec "$sources.configMap.name")" -o 'jsonpath={.data.oidc\.pem}' \
        >"$home/files/oidc.pem"
    chmod 0440 "$home"/files/*
    local items='.spec.template.spec.volumes[?(@.name=="nodes")].projected.sources[*].secret.items[*]'
    kubectl get statefulset dc-a -o "jsonpath={range $items}"'{.key} {.path}{"\n"}{end}' |
        grep -F " $pod/" | while read -r file path; do
        kubectl get secret "$pod" -o "jsonpath={.data.${file//./\\.}}" >"$home/encoded"
        [ -s "$home/encoded" ] || continue
        mkdir -p "$home/nodes/$(dirname "$path")"
        base64 -d "$home/encoded" >"$home/nodes/$path"
        chmod 0440 "$home/nodes/$path"
    done
    of_init() { pod_spec ".initContainers[0]$1" | sed -E "s#/(nodes|cluster|files|disks)/#$home&#g"; }
    POD_NAME=$pod SETTINGS=$(of_init '.env[0].value') sh -euc "$(of_init '.command[2]')" ||
        fail "the init container of $pod"
    MERIDIAN_DATA="$home/data" meridian node --config "$home/cluster/node.toml" 2>>"$work/$pod.log" &
    running[$pod]=$!
    pids+=($!)
}
stop_pod() { # SIGNAL POD
    kill "-$1" "${running[$2]}"
    wait "${running[$2]}" 2>/dev/null || true
}
state_of() {
    meridian node list --json | python3 -c 'import json, sys
print(*(node["state"] + " " + node["gossip"] for node in json.load(sys.stdin) if node["name"] == sys.argv[1]))' "$1"
}
is_state() { [ "$(state_of "$1")" = "$2" ]; }

for pod in dc-a-1 dc-a-2 dc-a-3; do run_pod "$pod"; done
wait_until "three nodes are members" is_state dc-a-3 "member live"
wait_until "the datacenter is ready" meridian ready --endpoint "http://127.0.0.1:$((port_base + 1))"
[ "$({ meridian disk list || true; } | grep -cE 'dc-a-1 .*/disks/(a|b)/node')" = 2 ] ||
    fail "a pod should use its disks"
# For its first seconds, a cluster refuses to add nodes. It does not know yet that all nodes support this operation.
wait_until "a node can be added" ./nodes.sh add "$work/cluster" dc-a
[ "$(kubectl get statefulset dc-a -o 'jsonpath={.spec.replicas}')" = 4 ] ||
    fail "the StatefulSet should have a fourth pod"
run_pod dc-a-4
wait_until "the fourth node is a member" is_state dc-a-4 "member live"
echo "added dc-a-4"

stop_pod KILL dc-a-2
rm -rf "$work/pods/dc-a-2"
./nodes.sh replace "$work/cluster" dc-a-2
run_pod dc-a-2
wait_until "the node with the empty disk is a member" is_state dc-a-2-r2 "member live"
echo "replaced dc-a-2 by dc-a-2-r2"
read -ra hook <<<"$(pod_spec '.containers[0].lifecycle.preStop.exec.command[*]')"
wait_until "the hook lets a pod stop" env MERIDIAN_ENDPOINT="http://127.0.0.1:$((port_base + 1))" "${hook[@]}"

./nodes.sh remove "$work/cluster" dc-a
stop_pod TERM dc-a-4
[ "$(kubectl get statefulset dc-a -o 'jsonpath={.spec.replicas}')" = 3 ] ||
    fail "the StatefulSet should have three pods again"
kubectl get secret dc-a-4 >/dev/null 2>&1 && fail "the Secret of the removed node should be gone"
wait_until "the datacenter is ready without dc-a-4" meridian ready --endpoint "http://127.0.0.1:$((port_base + 1))"
echo "helm: passed in $SECONDS s"
