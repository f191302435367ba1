#!/usr/bin/env bash
# Changes the nodes of a cluster in Kubernetes (see README.md). The script needs `meridian` and `kubectl`. The default
# namespace of `kubectl` must be the namespace of the Helm release. DIRECTORY is the directory that `meridian init`
# wrote. It must include the CA's key.
#
#   nodes.sh secrets DIRECTORY [DATACENTER...]  create or update the Secrets of all nodes
#   nodes.sh add DIRECTORY DATACENTER           add a node in a new pod
#   nodes.sh replace DIRECTORY POD [--lost]     after a pod has lost its disk, give it a new node with empty disks;
#                                               --lost accepts the loss of what only the old node had
#   nodes.sh remove DIRECTORY DATACENTER        move the last pod's data to the other pods, then remove that pod
#
# The first node of a pod has the name of the pod. Names of removed nodes are never reused, so the later nodes of the
# pod dc-a-2 are dc-a-2-r2, dc-a-2-r3 and so on. An interrupted command can be repeated.
set -euo pipefail

# The host name of a node, as in `meridian init`. `host_of` fills in {pod}, {datacenter} and {namespace}.
address=${MERIDIAN_NODE_ADDRESS:-'{pod}.{datacenter}.{namespace}.svc.cluster.local'}

# The host that clients use, for the certificates of new nodes.
public_address=${MERIDIAN_PUBLIC_ADDRESS:-'{datacenter}-clients.{namespace}.svc.cluster.local'}

fail() {
    echo "error: $1" >&2
    exit 2
}

# Directories of the nodes that a pod has had, oldest first.
nodes_of() {
    local pod=$1 datacenter=${1%-*}
    (cd "$directory/$datacenter" &&
        find . -maxdepth 1 -type d \( -name "$pod" -o -name "$pod-r*" \) -printf '%f\n' | sort -V)
}

# Prints the current node of a pod, or nothing. Removed nodes are skipped, because `retire` renames their node.toml.
current_node() {
    local node found=""
    for node in $(nodes_of "$1"); do
        [ ! -e "$directory/${1%-*}/$node/node.toml" ] || found=$node
    done
    echo "$found"
}

next_node() {
    local count
    count=$(nodes_of "$1" | wc -l)
    [ "$count" = 0 ] && echo "$1" || echo "$1-r$((count + 1))"
}

retire() {
    mv "$directory/${1%-*}/$2/node.toml" "$directory/${1%-*}/$2/node.toml.removed"
}

host_of() { # host_of POD ADDRESS
    local host=${2//'{pod}'/$1} namespace
    host=${host//'{datacenter}'/${1%-*}}
    if [[ $host == *'{namespace}'* ]]; then
        namespace=$(kubectl config view --minify -o 'jsonpath={..namespace}')
        host=${host//'{namespace}'/${namespace:-default}}
    fi
    echo "$host"
}

# Stores the directory of the pod's node as a Secret. In the Secret, each file is named by its path, with slashes
# replaced by dots.
apply_secret() {
    local pod=$1 node home file files=()
    node=$(current_node "$pod")
    [ -n "$node" ] || fail "$directory has no node for the pod $pod"
    home="$directory/${pod%-*}/$node"
    for file in node.toml secrets.toml kms.toml tls/ca.pem tls/node.pem tls/node.key \
        client-tls/cert.pem client-tls/key.pem; do
        [ ! -e "$home/$file" ] || files+=("--from-file=${file//\//.}=$home/$file")
    done
    # The only datacenter needs this mark for its first start. Several confirm to each other that they are new.
    if [ -e "$home/new-datacenter" ] && [ "$(grep -c '^\[\[datacenter]]' "$home/node.toml")" = 1 ]; then
        files+=("--from-file=new-datacenter=$home/new-datacenter")
    fi
    kubectl create secret generic "$pod" "${files[@]}" --dry-run=client -o yaml |
        kubectl apply --server-side --force-conflicts --field-manager=meridian-nodes -f - >/dev/null
    echo "Secret $pod: node $node"
}

replicas_of() {
    kubectl get statefulset "$1" -o 'jsonpath={.spec.replicas}'
}

delete_claims() { # POD
    local volume
    for volume in $(kubectl get statefulset "${1%-*}" -o 'jsonpath={.spec.volumeClaimTemplates[*].metadata.name}'); do
        kubectl delete persistentvolumeclaim "$volume-$1" --ignore-not-found --wait=false
    done
}

# Prints the entry of a node in `meridian node list --json`, without spaces.
listed() {
    meridian node list --ready-file "$directory/ready.json" --json | tr -d ' \n' |
        grep -oE '\{"[^{}]*"name":"[^"]*"[^{}]*' | grep -F "\"name\":\"$1\""
}

is_removed() {
    [[ $(listed "$1") = *'"state":"removed"'* ]]
}

[ $# -ge 2 ] || fail "usage: nodes.sh secrets|add|replace|remove DIRECTORY [DATACENTER|POD]"
command=$1 directory=$(realpath "$2") subject=${3:-}
accepted=()
if [ "$command" = replace ] && [ $# -gt 3 ]; then
    [ "${*:4}" = --lost ] || fail "usage: nodes.sh replace DIRECTORY POD [--lost]"
    accepted=(--lost)
fi
[ -e "$directory/ready.json" ] || fail "$directory has no ready.json: name the directory that 'meridian init' wrote"
[ "$command" = secrets ] || [ -n "$subject" ] ||
    fail "$command needs a third argument: a pod for 'replace', otherwise a datacenter"

case "$command" in
    secrets)
        shift 2
        if [ $# = 0 ]; then
            mapfile -t datacenters < <(cd "$directory" &&
                find . -mindepth 3 -maxdepth 3 -name node.toml -printf '%P\n' | cut -d/ -f1 | sort -u)
            set -- "${datacenters[@]}"
        fi
        for datacenter in "$@"; do
            for pod in $(cd "$directory/$datacenter" && find . -mindepth 2 -maxdepth 2 -name node.toml -printf '%h\n' |
                sed 's|^\./||; s/-r[0-9]*$//' | sort -uV); do
                apply_secret "$pod"
            done
        done
        ;;
    add)
        replicas=$(replicas_of "$subject")
        pod="$subject-$((replicas + 1))"
        if [ -z "$(current_node "$pod")" ]; then
            hosts=(--address "$(host_of "$pod" "$address")" --public-address "$(host_of "$pod" "$public_address")")
            meridian node add "$(next_node "$pod")" --dir "$directory" --datacenter "$subject" "${hosts[@]}" >/dev/null
        fi
        apply_secret "$pod"
        kubectl scale statefulset "$subject" --current-replicas="$replicas" --replicas="$((replicas + 1))"
        echo "Also set 'nodes: $((replicas + 1))' for $subject in the values of the Helm release."
        ;;
    replace)
        pod=$subject
        if [ "$(kubectl get pod "$pod" --ignore-not-found \
            -o 'jsonpath={.status.conditions[?(@.type=="Ready")].status}')" = True ]; then
            advice="To move its data to another disk, add a new node and remove the old node"
            fail "the pod $pod is ready: its node is not lost. $advice"
        fi
        old=$(current_node "$pod")
        [ -n "$old" ] || fail "$directory has no node for the pod $pod"
        applied=$(kubectl get secret "$pod" --ignore-not-found -o 'jsonpath={.data.node\.toml}' | base64 -d |
            sed -n 's/^name = "\(.*\)"$/\1/p' | grep -F "$pod" | head -1)
        if [ "$old" = "${applied:-$old}" ]; then
            # Without --lost, `node replace` would let a running node leave, whose disks are deleted below.
            [[ $(listed "$old") != *'"state":"member"'* ]] ||
                meridian node remove "$old" --lost --dry-run --ready-file "$directory/ready.json" >/dev/null
            hosts=(--address "$(host_of "$pod" "$address")" --public-address "$(host_of "$pod" "$public_address")")
            meridian node replace "$old" "$(next_node "$pod")" --dir "$directory" --datacenter "${pod%-*}" \
                "${hosts[@]}" "${accepted[@]}" >/dev/null
            retire "$pod" "$old"
        fi
        [[ $(listed "${applied:-$old}") != *'"state":"leaving"'* ]] ||
            fail "the data of ${applied:-$old} is still moving to other nodes; repeat this when it is removed"
        # The volume claims are deleted together with the pod. The StatefulSet creates them again.
        apply_secret "$pod"
        delete_claims "$pod"
        kubectl delete pod "$pod" --ignore-not-found --wait=false
        ;;
    remove)
        replicas=$(replicas_of "$subject")
        pod="$subject-$replicas"
        node=$(current_node "$pod")
        if [ -n "$node" ]; then
            is_removed "$node" || meridian node remove "$node" --ready-file "$directory/ready.json"
            retire "$pod" "$node"
        fi
        kubectl scale statefulset "$subject" --current-replicas="$replicas" --replicas="$((replicas - 1))"
        kubectl delete secret "$pod" --ignore-not-found
        delete_claims "$pod"
        echo "Also set 'nodes: $((replicas - 1))' for $subject in the values of the Helm release."
        ;;
    *) fail "unknown command $command" ;;
esac
