#!/usr/bin/env bash
# Starts six nodes on this machine, except those that already run. Redis ports 6379–6384, gRPC ports
# 50051–50056.
#
# The first node creates the cluster unless another one belongs to a cluster, and the others join it. Use the same command for later starts.
. "$(dirname "$0")/common.sh"

command -v "$RANGEKV" >/dev/null || die "'$RANGEKV' is not there: set RANGEKV to the binary"
mkdir -p "$BASE"
cd "$BASE"
# One range for each node, so that cluster clients see several owners of slots.
how=(--bootstrap --join "$(for n in $(seq $NODES); do grpc "$n"; done | paste -sd ,)" --initial-ranges "$NODES")
for n in $(seq $NODES); do
    runs "$n" && { echo "$(name "$n") runs already"; continue; }
    nohup "$RANGEKV" start --id "$(name "$n")" --address "$(grpc "$n")" --redis-address "$HOST:$(redis_port "$n")" \
        --dynamo-address "$HOST:$((7999 + n))" --http-address "$HOST:$((8079 + n))" \
        --data-dir "$BASE/$(name "$n")" "${how[@]}" >> "$BASE/$(name "$n").log" 2>&1 < /dev/null &
    echo $! > "$(pid_file "$n")"
    echo "$(name "$n") started as process $!"
done
for n in $(seq $NODES); do
    wait_for "$(name "$n") at $(grpc "$n")" 30 "$RANGEKV" probe "$(grpc "$n")"
    runs "$n" || die "$(name "$n") has ended: $(tail -n 3 "$BASE/$(name "$n").log")"
done
echo "all $NODES nodes answer; next: init-cluster.sh"
