#!/usr/bin/env bash
# Compares RangeKV with etcd and Redis on this machine, using the same load generator.
#
#   deploy/bench/compare.sh [--rounds 3] [--seconds 5] [--warmup 1] [--systems etcd,redis,rangekv3,rangekv1]
#                           [--loads set,get,…] [--keys 100000] [--ranges N] [--sync-ms MS] [--out DIR]
#   deploy/bench/compare.sh --rtt 1ms [--help]
#
# With --rtt, distance/main.py runs instead: job queues on five stores that are a network apart. It has its own
# flags. The rest of this text is about the comparison without --rtt.
#
# Systems, all with fsync on, on 127.0.0.1:
#   etcd      3 members. Clients use 3 connections to the leader only, because etcd is fastest that
#             way (through all members both loads are 15 % slower).
#   redis     1 server, --appendonly yes --appendfsync always, without log rewriting.
#   rangekv3  3 stores, 3 replicas. Clients are spread over all stores, whichever of them lead. In the
#             loads named "to the slot's owner" they read CLUSTER NODES and go to the owner, as client
#             libraries for Redis Cluster do.
#   rangekv1  1 store.
#   sixteen3  as rangekv3, with 16 data ranges that may not merge. So most transactions cross ranges.
#   dynamo3   as rangekv3, through the DynamoDB door: SET is PutItem, GET is GetItem, INCR is UpdateItem.
#   before3   as rangekv3, with the binary $RANGEKV_BEFORE of another version. It gets no transactions.
# --loads:   some of set, set-owner, get, get-owner, set-16, set-16-owner, get-16, incr, mset2, mset10 and bank.
#            By default all run. A system leaves out the loads that it has no request for.
# --ranges:  initial number of data ranges of RangeKV, instead of its default.
# --sync-ms: delays every fsync and fdatasync of every system by MS milliseconds (slowsync.py), to
#            show the same load on slower disks.
#
# All systems run the whole time. Each round runs each load on each system in turn, and each round starts with
# another system, so that other activity on the machine affects all of them. The result is the median over the
# rounds. "CPU" is the CPU time of the system's processes per request; unlike throughput, it hardly depends on
# other activity. "Others" is CPU time used by processes other than the system and the generator. Repeat the
# measurement if it is more than a few percent.
#
# Writes DIR/compare.json (all runs) and DIR/compare.md (the tables). Needs Debian's etcd-server, etcd-client
# and redis-server (only for the chosen systems), jq and perl. The binary is $RANGEKV; by default `rangekv` from
# the release profile in the target directory.
set -euo pipefail

if [[ " $* " == *" --rtt"[\ =]* ]]; then
    here=$(dirname "$0")
    python=${CARGO_TARGET_DIR:-${RANGEKV_TARGET_DIR:-$here/../../target}}/applications/bin/python3
    [ -x "$python" ] || { echo "compare.sh: no $python: './x compare --rtt 1ms' installs it" >&2; exit 1; }
    exec "$python" -B "$here/distance/main.py" "$@"
fi

# Each line: the name for --loads, the command, the depth of the pipeline, the route, the title.
all_loads="\
set set 1 any SET
set-owner set 1 owner SET, to the slot's owner
get get 1 any GET
get-owner get 1 owner GET, to the slot's owner
set-16 set 16 any SET, pipeline 16
set-16-owner set 16 owner SET, pipeline 16, to the slots' owners
get-16 get 16 any GET, pipeline 16
incr incr 1 any INCR of one key
mset2 mset2 1 any MSET of 2 keys (etcd: Txn)
mset10 mset10 1 any MSET of 10 keys
bank bank 1 any a script that moves money"

rounds=3
seconds=5
warmup=1
keys=100000
loads=$(cut -d ' ' -f 1 <<<"$all_loads" | paste -sd ,)
systems=etcd,redis,rangekv3,rangekv1
out=.
ranges=()
slow=()
while [ $# -gt 0 ]; do
    case $1 in
        --rounds) rounds=$2 ;;
        --seconds) seconds=$2 ;;
        --warmup) warmup=$2 ;;
        --systems) systems=$2 ;;
        --loads) loads=$2 ;;
        --keys) keys=$2 ;;
        --ranges) ranges=(--initial-ranges "$2") ;;
        --sync-ms) slow=(python3 "$(dirname "$0")/../../tests/launcher/slowsync.py" "$2") ;;
        --out) out=$2 ;;
        *) sed -n '2,/^set/s/^# \{0,1\}//p' "$0" >&2; exit 2 ;;
    esac
    shift 2
done
IFS=, read -ra systems <<<"$systems"

# shellcheck source=deploy/bench/lab.sh
. "$(dirname "$0")/lab.sh"
clients=64
value=128

for id in ${loads//,/ }; do
    grep -q "^$id " <<<"$all_loads" || die "--loads $id: there is no such load; --help lists them"
done
mkdir -p "$out"
case $(stat -f -c %T "$work") in
    tmpfs | ramfs) die "${TMPDIR:-/tmp} is in memory, where fsync costs nothing: set TMPDIR to a disk" ;;
esac

declare -A pids      # system → pids of its processes
declare -A endpoints # system → addresses for its clients
declare -A grpc      # system → address for `rangekv ctl`

# run SYSTEM NAME COMMAND…: runs a command in the background until the script ends.
run() {
    local system=$1 name=$2
    shift 2
    "${slow[@]}" "$@" >"$work/$name.log" 2>&1 &
    local pid=$!
    all_pids+=("$pid")
    if [ ${#slow[@]} -gt 0 ]; then
        eventually "$name" delayed "$pid" "$(basename "$1")"
        pid=$(delayed "$pid" "$(basename "$1")")
    fi
    pids[$system]="${pids[$system]:-} $pid"
}

# delayed PID PROGRAM: prints the child of slowsync.py that runs PROGRAM. If python3 is a wrapper script, there
# are other children first.
delayed() {
    local child
    for child in $(<"/proc/$1/task/$1/children"); do
        [ "$(<"/proc/$child/comm")" = "$2" ] && echo "$child" && return
    done
    return 1
}

# eventually WHAT COMMAND…: repeats a command until it succeeds, for at most about 20 seconds.
eventually() {
    local what=$1
    shift
    for _ in $(seq 200); do
        "$@" >/dev/null 2>&1 && return
        sleep 0.1
    done
    die "$what did not come up"
}

start_etcd() {
    local ports cluster='' i
    read -ra ports <<<"$(free_ports 6)"
    for i in 0 1 2; do cluster+=",e$i=http://127.0.0.1:${ports[i + 3]}"; done
    for i in 0 1 2; do
        local client=http://127.0.0.1:${ports[i]} peer=http://127.0.0.1:${ports[i + 3]}
        run etcd "etcd$i" etcd --name "e$i" --data-dir "$work/etcd$i" \
            --listen-client-urls "$client" --advertise-client-urls "$client" \
            --listen-peer-urls "$peer" --initial-advertise-peer-urls "$peer" \
            --initial-cluster "${cluster:1}" --initial-cluster-state new
    done
    local all="127.0.0.1:${ports[0]},127.0.0.1:${ports[1]},127.0.0.1:${ports[2]}"
    eventually etcd etcdctl_3 --endpoints "$all" endpoint health
    endpoints[etcd]=$(etcdctl_3 --endpoints "$all" endpoint status -w json |
        jq -r '.[] | select(.Status.leader == .Status.header.member_id) | .Endpoint')
    [ -n "${endpoints[etcd]}" ] || die "etcd has no leader"
}
etcdctl_3() { ETCDCTL_API=3 etcdctl "$@"; }

start_redis() {
    local port
    port=$(free_ports 1)
    mkdir "$work/redis"
    run redis redis redis-server --port "$port" --bind 127.0.0.1 --dir "$work/redis" --save '' \
        --appendonly yes --appendfsync always --auto-aof-rewrite-percentage 0
    endpoints[redis]=127.0.0.1:$port
    eventually redis load redis set --warmup 0s --requests 1
}

start_rangekv() {
    local system=$1 count=$2 binary=$3 ports members='' all='' i threads flags=("${ranges[@]}") doors
    [ "$system" != sixteen3 ] || flags=(--initial-ranges 16)
    # Divide the machine's cores among the stores.
    threads=$(($(nproc) / count))
    read -ra ports <<<"$(free_ports $((2 * count)))"
    for ((i = 0; i < count; i++)); do
        members+=",n$i=127.0.0.1:${ports[count + i]}"
        all+=",127.0.0.1:${ports[i]}"
    done
    for ((i = 0; i < count; i++)); do
        doors=(--redis-address "127.0.0.1:${ports[i]}")
        [ "$system" != dynamo3 ] || doors=(--redis-address 127.0.0.1:0 --dynamo-address "127.0.0.1:${ports[i]}")
        run "$system" "$system-$i" "$binary" start --id "n$i" --data-dir "$work/$system-$i" \
            --address "127.0.0.1:${ports[count + i]}" "${doors[@]}" \
            --redis-threads $((threads > 0 ? threads : 1)) \
            "${flags[@]}" --bootstrap-members "${members:1}" --bootstrap="$([ "$i" = 0 ] && echo true || echo false)"
    done
    endpoints[$system]=${all:1}
    [ "$system" = before3 ] || grpc[$system]=127.0.0.1:${ports[count]}
    [ "$system" != sixteen3 ] || eventually "$system" ctl "$system" config set range-merge off
    eventually "$system" load "$system" set --warmup 0s --requests 100
}
ctl() { "$rangekv" ctl --json --endpoints "${grpc[$1]}" "${@:2}"; }

# data_ranges SYSTEM: prints their number, or null for other systems. Range 1 is the placement driver's.
data_ranges() {
    if [ -n "${grpc[$1]:-}" ]; then ctl "$1" range list | jq 'map(select(.id != 1)) | length'; else echo null; fi
}

# load SYSTEM COMMAND FLAGS…: runs the load generator once.
load() {
    local system=$1 command=$2
    shift 2
    local protocol=resp connections=()
    [ "$system" = etcd ] && { protocol=etcd; connections=(--connections 3); }
    [ "$system" = dynamo3 ] && protocol=dynamodb
    "$rangekv" bench --json --protocol $protocol "${connections[@]}" --endpoints "${endpoints[$system]}" \
        --command "$command" --clients $clients --value-size $value --keys "$keys" "$@"
}

# Prints the CPU ticks that the processes have used so far (utime + stime, fields 14 and 15).
process_ticks() {
    local pid total=0 fields
    for pid in "$@"; do
        fields=$(sed 's/.*) //' "/proc/$pid/stat") || die "process $pid has ended"
        set -- $fields
        total=$((total + ${12} + ${13}))
    done
    echo $total
}
machine_ticks() { awk '/^cpu / { print $2 + $3 + $4 + $7 + $8 + $9 }' /proc/stat; }

# measure ROUND NAME SYSTEM COMMAND FLAGS…: measures once and appends a line of JSON to $work/runs.
measure() {
    local round=$1 name=$2 system=$3 command=$4
    shift 4
    local before machine_before after machine_after report
    # shellcheck disable=SC2086 # a list of pids
    before=$(process_ticks ${pids[$system]})
    machine_before=$(machine_ticks)
    report=$(load "$system" "$command" --duration "${seconds}s" --warmup "${warmup}s" "$@") ||
        die "$name on $system: no request succeeded: $(jq -c .errors <<<"$report")"
    machine_after=$(machine_ticks)
    # shellcheck disable=SC2086
    after=$(process_ticks ${pids[$system]})
    jq -c --arg system "$system" --arg load "$name" --argjson round "$round" --argjson ranges "$(data_ranges "$system")" \
        --argjson server $((after - before)) --argjson machine $((machine_after - machine_before)) \
        --argjson hz "$(getconf CLK_TCK)" --argjson warmup "$warmup" --argjson cores "$(nproc)" '
        (.seconds + $warmup) as $wall
        | ($server / $hz / $wall) as $server_cores
        | {$system, $load, $round, $ranges, throughput, failed, latency_ms, errors,
           server_cpu_micros_per_request: ($server_cores / .throughput * 1e6),
           generator_cpu_micros_per_request,
           others_share: ([($machine / $hz / $wall - $server_cores - .generator_busy) / $cores, 0] | max)}
        ' <<<"$report" | tee -a "$work/runs" |
        jq -r '"round \(.round)  \(.load)  \(.system): \(.throughput | floor)/s, p99 \(.latency_ms.p99) ms, \(.failed) errors, others \(.others_share * 100 | round) %"'
}

for system in "${systems[@]}"; do
    case $system in
        etcd) start_etcd ;;
        redis) start_redis ;;
        rangekv3 | sixteen3 | dynamo3) start_rangekv "$system" 3 "$rangekv" ;;
        rangekv1) start_rangekv "$system" 1 "$rangekv" ;;
        before3) start_rangekv "$system" 3 "${RANGEKV_BEFORE:?names the binary for before3}" ;;
        *) die "--systems $system: expected etcd, redis, rangekv3, rangekv1, sixteen3, dynamo3 or before3" ;;
    esac
    load "$system" get --preload --warmup 0s --requests 1 >/dev/null
done

touch "$work/runs"
for ((round = 1; round <= rounds; round++)); do
    while read -r id command pipeline route name; do
        [[ ,$loads, == *",$id,"* ]] || continue
        for ((i = 0; i < ${#systems[@]}; i++)); do
            system=${systems[(i + round - 1) % ${#systems[@]}]}
            flags=(--pipeline "$pipeline")
            if [ "$route" = owner ]; then
                [ "$system" = rangekv3 ] || continue
                flags+=(--cluster)
            fi
            case $system:$command in
                etcd:incr | etcd:mset10 | etcd:bank | before3:mset* | before3:bank) continue ;;
                dynamo3:mset* | dynamo3:bank) continue ;;
                *:incr) flags+=(--distribution hot) ;;
            esac
            measure "$round" "$name" "$system" "$command" "${flags[@]}"
            sleep 0.5 # keep the aftermath of writes (compaction, heartbeats) out of the next run
        done
    done <<<"$all_loads"
done

jq -s --arg cpu "$(sed -n 's/^model name[^:]*: //p' /proc/cpuinfo | head -1)" \
    --argjson cores "$(nproc)" --argjson clients $clients --argjson value $value \
    --argjson keys "$keys" --argjson seconds "$seconds" --argjson rounds "$rounds" \
    '{machine: {$cpu, $cores}, load: {$clients, value_bytes: $value, $keys, $seconds, $rounds}, runs: .}' \
    "$work/runs" >"$out/compare.json"
jq -r -f "$here/table.jq" "$out/compare.json" | tee "$out/compare.md"
