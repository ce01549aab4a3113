#!/usr/bin/env bash
# Waits until the six nodes from start.sh form one cluster, sets its replication factor, and returns when it
# serves requests.
#
# Can be run again at any time. Fails and names the step if a node is missing, belongs to another cluster, or
# doesn't serve requests. Store ids are read from the nodes, never assumed.
. "$(dirname "$0")/common.sh"

REPLICAS=${REPLICAS:-3}
ctl() { "$RANGEKV" ctl --endpoints "$(grpc 1),$(grpc 2),$(grpc 3)" --timeout 20s "$@"; }

# Prints the store id and the cluster id of node $1. Fails until the node has joined.
identity() {
    "$RANGEKV" probe --json "$(grpc "$1")" |
        jq -er 'select((.store // 0) > 0) | "\(.store) \(.cluster)"'
}

command -v "$RANGEKV" >/dev/null || die "'$RANGEKV' is not there: set RANGEKV to the binary"
command -v jq >/dev/null || die "jq is not installed"
cluster=
for n in $(seq $NODES); do
    wait_for "$(name "$n") joins" 60 identity "$n"
    read -r id its <<< "$(identity "$n")"
    cluster=${cluster:-$its}
    [ "$its" = "$cluster" ] || die "$(name "$n") belongs to cluster $its, the first node to $cluster: its data directory is another cluster's"
    echo "$(name "$n") is store $id of cluster $its"
done

ctl config set replication-factor "$REPLICAS"
whole() {
    local status
    status=$(ctl --json store list) || { echo "$status"; return 1; }
    jq -e --argjson nodes $NODES '[.[] | select(.state == "up")] | length == $nodes' <<< "$status" || return 1
    ctl --json range list |
        jq -e --argjson want "$REPLICAS" 'all(.leader != null and (.id == 1 or (.replicas | length >= $want)))'
}
wait_for "every range has a leader and $REPLICAS replicas" 120 whole

for n in $(seq $NODES); do
    # Write a key through each node, and read it back through the next one.
    other=$((n % NODES + 1))
    set_one() { [ "$(redis-cli -h "$HOST" -p "$(redis_port "$n")" SET "init:$n" "$cluster")" = OK ]; }
    wait_for "a write through $(name "$n")" 30 set_one
    [ "$(redis-cli -h "$HOST" -p "$(redis_port "$other")" GET "init:$n")" = "$cluster" ] ||
        die "$(name "$other") does not read what $(name "$n") has written"
    redis-cli -h "$HOST" -p "$(redis_port "$n")" DEL "init:$n" >/dev/null
done
echo "the cluster serves: redis-cli -h $HOST -p $(redis_port 1)"
