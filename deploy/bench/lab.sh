# Shared by the scripts in this directory, which source it. Finds the binary, and creates a work directory. When
# the script ends, the directory is removed and the processes in all_pids are stopped.

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
target=${RANGEKV_TARGET_DIR:-${CARGO_TARGET_DIR:-$here/../../target}}
rangekv=${RANGEKV:-$target/release/rangekv}

die() { echo "${0##*/}: $*" >&2; exit 1; }

[ -x "$rangekv" ] || die "no binary at $rangekv: build it with './x cargo build --release', or set RANGEKV"
work=$(mktemp -d)
all_pids=() # processes to stop when the script ends

finish() {
    local status=$?
    trap - EXIT INT TERM
    for pid in "${all_pids[@]}"; do kill "$pid" 2>/dev/null || true; done
    for pid in "${all_pids[@]}"; do wait "$pid" 2>/dev/null || true; done
    if [ $status -ne 0 ]; then
        tail -n 5 "$work"/*.log >&2 2>/dev/null || true
    fi
    rm -rf "$work"
    exit $status
}
trap finish EXIT
trap 'exit 130' INT TERM

# Prints free ports, chosen by the kernel.
free_ports() {
    perl -MIO::Socket::INET -e '
        my @held = map { IO::Socket::INET->new(Listen => 1, LocalAddr => "127.0.0.1:0") or die $! } 1..shift;
        print join(" ", map { $_->sockport } @held), "\n"' "$1"
}
