#!/usr/bin/env bash
# The one command to know.
#
#   ./x demo [FLAGS]      install what is missing, build, then run a cluster of 5 stores here
#   ./x demo --release    the same with the build of a release, which is faster and takes longer to compile
#   ./x test              install what is missing, then run the tests that every change must pass
#   ./x test --quick      only those that start no store and no container
#   ./x test --long       the tests that are too slow for every change, slice by slice: hours
#   ./x test --slice NAME one slice of them, at most 30 minutes after the build. ./x slices lists them
#   ./x test NAME         only tests whose name holds NAME. Also after --quick, --long or -p PART
#   ./x test -p PART      only one part: proto, model, model-redis, model-dynamo, model-search, store, pd, net, router,
#                         router-redis, router-dynamo, router-search, backup, transfer, node, runtime, frontend, cli, bench, sim,
#                         protocol, tidy, rangekv (unit tests of src/), fuzz or process (clusters, containers, the package)
#   ./x sim [FLAGS]       run the simulation (./x sim --help)
#   ./x soak [FLAGS]      run five stores under load and faults for a long time, and look for leaks (./x soak --help)
#   ./x acceptance [...]  type rows of the acceptance list (./x acceptance --help)
#   ./x check [--quick]   format, clippy, ./x test, docs, the manual, licences: what CI runs. Changes no file
#   ./x build-times [...] measure how long builds and tests take, in a new clone (./x build-times --help)
#   ./x manual            build the manual in manual/ of the build directory, and check its links
#   ./x fix               what can be fixed by itself: format, clippy's suggestions
#   ./x compare [...]     measure against etcd and Redis, or run a named scenario (./x compare --help lists them)
#   ./x compare --rtt 1ms measure job queues on five stores that are a network apart (add --help for its flags)
#   ./x figures [...]     measure for 10 minutes, then rewrite the charts and tables of docs/PERFORMANCE.md (--help)
#   ./x dist [STEP...]    make a release's files in dist/ of the build directory. Steps: binary packages image chart manual verify
#   ./x audit             look up the dependencies in the RustSec database of advisories, which it downloads
#   ./x cargo ARGS        run cargo with the build directory and the RocksDB of ./x
#   ./x setup             install what is missing
#
# Build products go to $CARGO_TARGET_DIR, else $RANGEKV_TARGET_DIR, else, if it exists,
# ~/.cache/rangekv/target (so that several clones can share them), else ./target.
#
# Tests have fixed seeds. RANGEKV_FIRST_SEED=N gives others to the long tier.
#
# RocksDB is the system's if that is new enough, else conda-forge's if micromamba is installed, else it is compiled once.
# RANGEKV_ROCKSDB=conda or =source chooses, and ./x dist always compiles it. ROCKSDB_LIB_DIR names a library of your own.
set -euo pipefail
cd "$(dirname "$0")"

usage() { sed -n '2,/^set/s/^# \{0,1\}//p' x; }
say() { echo "x: $*" >&2; }
die() { say "$*"; exit 1; }
have() { command -v "$1" >/dev/null 2>&1; }

target_dir() {
    local kept=${XDG_CACHE_HOME:-${HOME:-/nonexistent}/.cache}/rangekv/target
    [ -d "$kept" ] || kept=target
    # Absolute, because tests run in other directories, and programs find RocksDB by this path.
    CARGO_TARGET_DIR=$(realpath --canonicalize-missing "${CARGO_TARGET_DIR:-${RANGEKV_TARGET_DIR:-$kept}}")
    export CARGO_TARGET_DIR
}

has_libclang() {
    local found
    # Not libclang-cpp, which Debian installs by itself and which is no C interface.
    found=$(find /usr/lib /usr/local/lib "${LIBCLANG_PATH:-/usr/lib}" -name 'libclang*.so*' \
        ! -name 'libclang-cpp*' -print -quit 2>/dev/null)
    [ -n "$found" ]
}

# Missing Debian packages: a C++ compiler and libclang for RocksDB and its bindings,
# Redis as the reference that our replies are compared with, and what the guides type.
missing_for_builds() {
    have c++ || echo g++
    has_libclang || echo libclang-dev
    have redis-server || echo redis-server
    have redis-cli || echo redis-tools
    have curl || echo curl
    have jq || echo jq
}

# Missing Debian packages for the tests with processes, and for packing a release.
missing_for_processes() {
    compgen -G '/usr/lib/*/faketime/libfaketimeMT.so.1' >/dev/null || echo faketime
    compgen -G '/usr/lib/*/libeatmydata.so' >/dev/null || echo eatmydata
    python3 -c 'import ensurepip, venv' 2>/dev/null || echo python3-venv
    have gdb || echo gdb
    [ -x /usr/bin/openssl ] || echo openssl
    ! have docker || have docker-compose || echo docker-compose
    have dpkg-shlibdeps || echo dpkg-dev
    have systemd-analyze || echo systemd
    local PATH=$PATH:/usr/sbin:/sbin
    have ip || echo iproute2
    have iptables || echo iptables
    have nft || echo nftables
    have mkfs.ext4 || echo e2fsprogs
    have fscrypt || echo fscrypt
    have haproxy || echo haproxy
    have sidekiq || echo ruby-sidekiq
    have php || echo php-cli
    php -r 'new Redis();' >/dev/null 2>&1 || echo php-redis
    # Ubuntu's Chromium is a snap, which apt can't install everywhere.
    have chromium || have chromium-browser || have google-chrome || ! grep -qsx ID=debian /etc/os-release || echo chromium
}

# What every build needs.
setup() {
    if ! have cargo && [ -x "${CARGO_HOME:-$HOME/.cargo}/bin/cargo" ]; then
        PATH=${CARGO_HOME:-$HOME/.cargo}/bin:$PATH
    fi
    have cargo || die "cargo is missing: install Rust $(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml) or newer (https://rustup.rs)"
    install_missing missing_for_builds
    provide_rocksdb
    export RUSTC_WORKSPACE_WRAPPER=$PWD/tests/rustc-wrapper.sh
}

# What the tests with processes need besides.
setup_for_processes() {
    install_missing missing_for_processes
    python_clients
    conda_program actionlint actionlint
    conda_program helm kubernetes-helm=4
    conda_program vault vault=2.0
    conda_program seaweedfs seaweedfs=4
    # The sources of imports. Their tests skip without them.
    conda_install redis-6.2 redis-server=6.2 && conda_install redis-7.4 redis-server=7.4 && conda_install valkey-9 valkey-server=9.1 || true
}

# Sets ROCKSDB_LIB_DIR, so that tests, demo and release share one RocksDB. store/build.rs checks its version.
provide_rocksdb() {
    [ -z "${ROCKSDB_LIB_DIR:-}" ] || return 0
    local version directory from=${RANGEKV_ROCKSDB:-any}
    [[ $from =~ ^(any|conda|source)$ ]] || die "RANGEKV_ROCKSDB is '$from', not conda or source"
    version=$(sed -n '/^name = "librocksdb-sys"$/{n;s/.*+\(.*\)"/\1/p}' Cargo.lock)
    if [ "$from" = any ] && directory=$(system_rocksdb "$version"); then
        export ROCKSDB_LIB_DIR=$directory
    elif [ "$from" != source ] && conda_install "rocksdb/conda-$version" "rocksdb=$version=*_default"; then
        export ROCKSDB_LIB_DIR=$CARGO_TARGET_DIR/rocksdb/conda-$version/lib
    else
        local kept=$CARGO_TARGET_DIR/rocksdb/source-$version
        if [[ $from != source && ! -e $kept/librocksdb.a ]]; then
            say "found no RocksDB $version or later ${version%%.*}.x, and compiling it takes about 30 minutes on two cores."
            say "To avoid the wait, press Ctrl-C, install micromamba (https://mamba.readthedocs.io), and run this command again."
        fi
        compile_rocksdb "$version"
        export ROCKSDB_LIB_DIR=$kept ROCKSDB_STATIC=1
    fi
}

# Whether RocksDB $1 can be linked with the bindings of version $2. The rule is that of store/build.rs.
rocksdb_fits() { [[ ${1%%.*} = "${2%%.*}" ]] && printf '%s\n' "$2" "$1" | sort --check=quiet --version-sort; }

# Prints the directory of the system's RocksDB, if it fits version $1. Installs Debian's package if that would fit.
system_rocksdb() {
    local library offered
    library=$(c++ -print-file-name=librocksdb.so)
    # Asking apt takes a second, so only the first build does.
    if [[ ! -e $library && ! -d $CARGO_TARGET_DIR/rocksdb ]] && have apt-cache; then
        offered=$(LC_ALL=C apt-cache policy librocksdb-dev | sed -n 's/^ *Candidate: \([0-9.]*\).*/\1/p')
        rocksdb_fits "$offered" "$1" || return
        install librocksdb-dev >&2
        library=$(c++ -print-file-name=librocksdb.so)
    fi
    [ -e "$library" ] && rocksdb_fits "$(realpath "$library" | sed 's/.*\.so\.//')" "$1" && realpath "$(dirname "$library")"
}

# Compiles the C++ inside the crate librocksdb-sys, and keeps the library. Cargo would compile it for each profile.
compile_rocksdb() {
    local version=$1 build=$CARGO_TARGET_DIR/rocksdb/build kept=$CARGO_TARGET_DIR/rocksdb/source-$1 out
    [ ! -e "$kept/librocksdb.a" ] || return 0
    say "compiling RocksDB $version, once: about 30 minutes on two cores"
    out=$(cargo build --release --locked --package librocksdb-sys --target-dir "$build" --message-format json-render-diagnostics \
        | jq --raw-output 'select(.reason == "build-script-executed" and (.package_id | contains("librocksdb-sys"))).out_dir')
    mkdir -p "$kept"
    mv "$out/librocksdb.a" "$kept/librocksdb.a.$version"
    ln -sf "librocksdb.a.$version" "$kept/librocksdb.a"
    rm -rf "$build"
}

# Installs a package of conda-forge in a folder of the build directory, unless it is there. Fails if it can't.
conda_install() {
    local kept=$CARGO_TARGET_DIR/$1 wanted=$2
    [ "$(cat "$kept/installed" 2>/dev/null)" != "$wanted" ] || return 0
    have micromamba || return 1
    say "installing $wanted from conda-forge"
    rm -rf "$kept"
    if ! micromamba create --yes --quiet --prefix "$kept" --override-channels --channel conda-forge "$wanted" >&2; then
        say "micromamba could not install $wanted"
        return 1
    fi
    echo "$wanted" > "$kept/installed"
}

# Puts a program of conda-forge on the PATH, if it can be had. The tests that need it skip otherwise.
conda_program() {
    if conda_install "$@"; then
        PATH=$CARGO_TARGET_DIR/$1/bin:$PATH
    fi
}

# Clients and applications in Python by which tests talk to a cluster, kept beside the build products.
python_clients() {
    python_packages "$CARGO_TARGET_DIR/python" tests/requirements.txt
    python_packages "$CARGO_TARGET_DIR/applications" tests/redis/applications/requirements.txt
}

# The libraries that need JSON and search take 500 MB, so only the long tier installs them.
search_libraries() {
    python_packages "$CARGO_TARGET_DIR/search" tests/redis/applications/search/requirements.txt || return
    python_packages "$CARGO_TARGET_DIR/llama-index" tests/redis/applications/search/requirements-llama-index.txt
}

# What the drills of tests/deployment need. They skip without it.
deployment_tools() {
    [ -x /usr/sbin/debootstrap ] && have ssh || install debootstrap openssh-client
    python_packages "$CARGO_TARGET_DIR/ansible" tests/deployment/requirements-ansible.txt
    conda_program kubernetes kubernetes=1.34
    conda_program etcd etcd
    conda_program coredns coredns
    conda_program prometheus prometheus
    conda_program cni-plugins cni-plugins
}

python_packages() {
    local kept=$1 wanted=$2
    cmp -s "$wanted" "$kept/installed" && return
    say "installing Python packages: $(paste -sd ' ' "$wanted")"
    python3 -m venv --clear "$kept" || return
    "$kept/bin/python3" -m pip install --quiet --disable-pip-version-check --requirement "$wanted" || return
    cp "$wanted" "$kept/installed"
}

# Installs the Debian packages that the function $1 prints.
install_missing() {
    local packages
    mapfile -t packages < <("$1")
    [ ${#packages[@]} -eq 0 ] || install "${packages[@]}"
}

install() {
    local root=() server
    have apt-get || die "missing: $*. Install them with this system's package manager"
    if [ "$(id -u)" -ne 0 ]; then
        have sudo || die "missing: $*. Install them as root: apt-get install $*"
        root=(sudo)
    fi
    say "installing $*"
    "${root[@]}" apt-get update -qq
    "${root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@" >&2
    # We need these programs, not their services. A Redis would take the port that a demo listens on.
    for server in redis-server haproxy; do
        [[ " $* " == *" $server "* ]] && have service || continue
        "${root[@]}" service $server stop >/dev/null 2>&1 || say "$server did not run as a service"
        if have systemctl && [ -d /run/systemd/system ]; then
            "${root[@]}" systemctl disable --quiet $server
        fi
    done
}

# Makes a directory for the record of steps. At the end it is removed, and the steps in the background are stopped.
begin_steps() {
    steps=$(mktemp --directory)
    trap end_steps EXIT
}

end_steps() {
    [ -z "${background:-}" ] || kill -- "-$background" 2>/dev/null || true
    print_lints
    rm -rf "$steps"
}

# Prints what the lints have said so far, once.
print_lints() { [ ! -e "$steps/lints" ] || { cat "$steps/lints" >&2 && rm "$steps/lints"; }; }

# Prints the name of a step, runs it, and records its time and whether it failed.
step() {
    local name=$1 began=$SECONDS outcome=passed
    shift
    say "$name"
    "$@" || outcome=FAILED
    printf '%6d s  %s  %s\n' $((SECONDS - began)) $outcome "$name" >> "$steps/times"
}

# Starts a command in a process group of its own, so that all its processes can be stopped. One runs at a time.
in_background() {
    set -m
    "$@" < /dev/null &
    background=$!
    set +m
}

join_background() {
    [ -z "${background:-}" ] || wait "$background" || die "a step in the background has ended with status $?"
    background=
}

# Runs tests with nextest, which prints each test's time, or else with cargo. $1 is `usual` or `ignored`.
runner() {
    local which=$1 flags=()
    shift
    # Most tests with processes wait most of the time, so more tests run than there are cores. Those of the long tier use all cores.
    local threads=$(($(nproc) + 2))
    [ "$which" = usual ] || threads=1
    if have cargo-nextest; then
        [ "$which" = usual ] || flags=(--profile long --run-ignored only)
        NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$threads} cargo nextest run --locked "${flags[@]}" "$@"
    else
        [ "$which" = usual ] || flags=(--ignored)
        # Cargo has no groups of tests, and three clusters at once are enough for any machine.
        [[ " $* " != *" process "* || $threads -le 3 ]] || threads=3
        [[ " $* " == *" -- "* ]] || flags=(-- "${flags[@]}")
        RUST_TEST_THREADS=${RUST_TEST_THREADS:-$threads} cargo test --locked --no-fail-fast "$@" "${flags[@]}" \
            | tee "$RANGEKV_TEST_RESULTS/output.txt" || return
        # Unlike nextest, cargo succeeds if a mistyped name selects nothing.
        grep --quiet ' [1-9][0-9]* passed;' "$RANGEKV_TEST_RESULTS/output.txt" || { say "no test has run"; return 1; }
    fi
}

# Prints the flags of cargo that select the tests of one part.
#
# Cargo chooses the features of dependencies by the selected packages. The package `rangekv` needs all features that any
# part needs (tests/tidy checks that). So it is always selected, and no dependency is compiled a second time.
part_flags() {
    case $1 in
        rangekv) echo --package rangekv --bins ;;
        fuzz | process) echo --package rangekv --test "$1" ;;
        proto | model | model-dynamo | model-search | net | transfer | node | runtime | frontend | cli | bench | tidy) echo --package rangekv --package "rangekv-$1" --lib ;;
        model-redis | store | pd | router | router-redis | router-dynamo | backup | sim)
            echo --package rangekv --package "rangekv-$1" --lib --test integration
            ;;
        router-search | protocol) echo --package rangekv --package "rangekv-$1" --test integration ;;
        *) die "there is no part '$1'; ./x lists them" ;;
    esac
}

# Lets an edit compile only the parts of a crate that it changes. Such code is slower, so runs of all tests do without it.
# Cargo keeps both builds of our crates, and they share the dependencies.
build_incrementally() { export CARGO_PROFILE_DEV_INCREMENTAL=true CARGO_PROFILE_DEV_CODEGEN_UNITS=16; }

# Builds the program of a part as its tests do: with debug assertions, and from the same compiled dependencies.
build_with_tests() {
    local selected
    read -r -a selected <<< "$(part_flags "$1")"
    build_incrementally
    cargo test --locked --no-run "${selected[@]}" "${@:2}"
}

# Lists the tests that left out checks (tests/testing). In CI, each must match the regex RANGEKV_EXPECTED_SKIPS.
report_skips() {
    local skips=$RANGEKV_TEST_RESULTS/skips.txt unexpected
    say "skipped for lack of something on this machine: $(wc -l < "$skips")"
    sort "$skips" | sed 's/^/    /' >&2
    [ "${CI:-false}" != false ] || return 0
    unexpected=$(grep --invert-match --extended-regexp -e "${RANGEKV_EXPECTED_SKIPS:-^$}" "$skips") || [ $? -eq 1 ] || return 1
    [ -n "$unexpected" ] || return 0
    say "CI does not expect these skips:"$'\n'"$unexpected"
    return 1
}

# The flags of cargo that select all tests but those with processes. Examples only measure, so clippy checks them and no test builds them.
WITHOUT_PROCESSES="--workspace --lib --bins --test integration --test fuzz"

# Installs what the tests need, and empties the directory of their results. $1 is `processes` if some of them start stores.
prepare_tests() {
    setup
    # The reference for replies. With Debian's Redis 7.0, some comparisons are skipped.
    conda_program redis redis-server=8.8
    have cargo-nextest || conda_program nextest cargo-nextest
    [ "${1:-}" != processes ] || setup_for_processes
    export RANGEKV_TEST_RESULTS=$CARGO_TARGET_DIR/test-results
    rm -rf "$RANGEKV_TEST_RESULTS"
    mkdir -p "$RANGEKV_TEST_RESULTS"
    touch "$RANGEKV_TEST_RESULTS/skips.txt"
    # Property tests repeat one set of cases, as the simulation does. The long tier tries others.
    export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-1}
}

run_tests() {
    local tier=usual part='' slice='' selected rest=()
    while [ $# -gt 0 ]; do
        case $1 in
            --quick | --long)
                [ $tier = usual ] || die "--$tier and $1 are two tiers; choose one"
                tier=${1#--}
                ;;
            --slice) slice=${2:?"--slice needs a name; ./x slices lists them"}; shift ;;
            -p) part=${2:?"-p needs a part, such as store"}; part=${part#rangekv-}; shift ;;
            -h | --help) usage; exit ;;
            --) rest+=("$@"); break ;;
            *) rest+=("$1") ;;
        esac
        shift
    done
    if [ -n "$slice" ]; then
        [[ $tier != quick && -z "$part${rest[*]}" ]] || die "--slice $slice selects the tests by itself"
        run_slices "$slice"
        return
    fi
    case $tier,$part,${rest[*]} in
        long,,) run_slices $(slices); return ;;
        quick,process,*) die "the quick tier has no tests with processes" ;;
        quick,,*) selected=$WITHOUT_PROCESSES ;;
        *,,*) selected="$WITHOUT_PROCESSES --test process" ;;
        *) selected=$(part_flags "$part"); [ $tier = long ] || build_incrementally ;;
    esac
    read -r -a selected <<< "$selected"

    # Cargo compiles while the tools of the tests are installed. Debian's come first, because sudo may ask for a password.
    setup
    [[ $tier = quick || ${part:-process} != process ]] || install_missing missing_for_processes
    [ -n "$part${rest[*]}" ] || in_background step build cargo test --locked --no-run "${selected[@]}"
    if [ $tier != quick ] && [ "${part:-process}" = process ]; then
        prepare_tests processes
        [ $tier != long ] || search_libraries
        [ $tier != long ] || deployment_tools
    else
        prepare_tests
    fi
    join_background
    ! grep --quiet --no-messages ' FAILED  build$' "$steps/times" || return 0
    [ -z "${with_lints:-}" ] || in_background lint > "$steps/lints" 2>&1
    if [ $tier = long ]; then
        [ "${part:-sim}" != sim ] || selected+=(--features rangekv-sim/planted-bugs)
        step "long tests" runner ignored "${selected[@]}" "${rest[@]}"
    else
        step tests runner usual "${selected[@]}" "${rest[@]}"
    fi
    if [ $tier = usual ] && [ -z "$part${rest[*]}" ]; then
        step "examples in documentation" cargo test --workspace --locked --doc --quiet
    fi
    step skips report_skips
}

# The slices of the long tier: a name, a part, and what the names of its tests hold. The row of a part without such words has the
# other tests of that part, so no test can be left out. `models` has the tests of all other parts.
SLICES='
seeds-plain          sim      seeds::plain
seeds-items          sim      seeds::items
seeds-cross-range    sim      seeds::cross_range
seeds-queues         sim      seeds::queues
seeds-tables         sim      seeds::tables
seeds-search         sim      seeds::search
seeds-cache          sim      seeds::cache
seeds-restore        sim      seeds::restore
seeds-table-jobs     sim      seeds::table_jobs
seeds-backups        sim      seeds::backups
seeds-disks          sim      seeds::disks seeds::copies seeds::removals
scenarios            sim      seeds::scenarios
planted-plain        sim      planted::plain
planted-cross-range  sim      planted::cross_range
planted-others       sim
guides               process  acceptance::backups acceptance::docker acceptance::six
hosts                process  acceptance::faults acceptance::placement acceptance::disk_space acceptance::random
faults               process  faults::
upgrade              process  last_release
deployment           process  deployment::
applications         process
release              release
models               models
fuzz                 fuzz
soak                 soak'

slices() { awk 'NF { print $1 }' <<< "$SLICES"; }

# Prints the arguments for a test program that select the tests of slice $1 in part $2.
slice_filter() {
    awk -v slice="$1" -v part="$2" '
        $2 == part { for (i = 3; i <= NF; i++) if ($1 == slice) own = own " " $i; else others = others " --skip " $i }
        END { print own ? own : others }' <<< "$SLICES"
}

run_slices() {
    local slice
    for slice; do
        slices | grep --quiet --line-regexp --fixed-strings -e "$slice" || die "there is no slice '$slice'; there are $(slices | paste -sd ' ')"
    done
    prepare_tests processes
    export RANGEKV_FIRST_SEED=${RANGEKV_FIRST_SEED:-1}
    say "the long tier at $(git describe --always --dirty 2>/dev/null || echo 'an unknown commit'), with RANGEKV_FIRST_SEED=$RANGEKV_FIRST_SEED"
    for slice; do
        step "slice $slice" run_slice "$slice"
    done
    step skips report_skips
}

# shellcheck disable=SC2046,SC2086 # Flags and filters are lists of plain words.
run_slice() {
    local part
    part=$(awk -v slice="$1" '$1 == slice { print $2 }' <<< "$SLICES")
    case $part in
        sim) runner ignored $(part_flags sim) --features rangekv-sim/planted-bugs -- $(slice_filter "$1" sim) ;;
        process)
            [ "$1" != applications ] || search_libraries || return
            [ "$1" != deployment ] || deployment_tools || return
            runner ignored $(part_flags process) -- $(slice_filter "$1" process)
            ;;
        models)
            step "larger models" runner ignored $WITHOUT_PROCESSES -- --skip seeds::
            PROPTEST_RNG_SEED=$((RANGEKV_FIRST_SEED + 1)) runner usual $WITHOUT_PROCESSES
            ;;
        release) ./x dist ;;
        fuzz) fuzz --seconds 120 --keep-corpus ;;
        soak)
            # Beside a test, the programs are made of the dependencies that the tests have compiled.
            cargo build --locked --package rangekv --package rangekv-bench --bins --test fuzz \
                && RANGEKV=$CARGO_TARGET_DIR/debug/rangekv RANGEKV_RELAY=$CARGO_TARGET_DIR/debug/rangekv-relay \
                    ./x soak --minutes 10 --fault-seconds 20 --seed "$RANGEKV_FIRST_SEED"
            ;;
    esac
}

fuzz() {
    local kept=$CARGO_TARGET_DIR/cargo-fuzz
    PATH=$kept/bin:$PATH
    have cargo-fuzz || cargo install --locked --debug --root "$kept" cargo-fuzz || return
    tests/fuzz/run.py "$@"
}

finish() {
    local failed
    cat "$steps/times" >&2
    failed=$(sed -n 's/.* FAILED  //p' "$steps/times" | paste -sd ,)
    [ -z "$failed" ] || die "failed: $failed (after $SECONDS s)"
    say "all passed in $SECONDS s"
}

deny() {
    if have cargo-deny; then
        # It reads the manifests of all platforms' dependencies.
        cargo fetch --locked --quiet && cargo deny --offline check bans licenses sources
    else
        say "cargo-deny is not installed: licences and sources of dependencies were not checked"
    fi
}

# The check of `cargo audit`, with the exceptions of deny.toml.
audit() {
    have cargo-deny || conda_program cargo-deny cargo-deny
    have cargo-deny || die "cargo-deny is missing: cargo install --locked cargo-deny"
    cargo deny --locked check advisories
}

docs() {
    # Private items are documented, so links to them work.
    RUSTDOCFLAGS="-D warnings -A rustdoc::private_intra_doc_links" cargo doc --workspace --locked --no-deps --document-private-items --keep-going --quiet
}

manual() {
    local kept=$CARGO_TARGET_DIR/mdbook
    local PATH=$kept/bin:$PATH
    have python3 || install python3
    [[ $(mdbook --version 2>/dev/null) == "mdbook v0.5."* ]] || conda_install mdbook mdbook=0.5 \
        || cargo install --locked --debug --root "$kept" --version 0.5.2 mdbook || return
    docs/build.sh "$CARGO_TARGET_DIR/manual"
}

check() {
    [[ $# -eq 0 || $* = --quick ]] || die "check takes only --quick, not '$*'"
    setup
    # The manual needs it, and sudo can't ask for a password in the background.
    have python3 || install python3
    step format cargo fmt --all --check
    with_lints=yes run_tests "$@"
    join_background
    print_lints
}

# Runs beside the tests, at the lowest priority. Tests with processes mostly wait, and leave it the cores.
lint() {
    renice --priority 19 --pid $BASHPID > /dev/null
    # Cargo does one thing at a time, and the runner of the tests must have its turn first.
    sleep 20
    step clippy cargo clippy --workspace --locked --all-targets --quiet -- -D warnings
    step docs docs
    step manual manual
    conda_program cargo-deny cargo-deny
    step dependencies deny
}

# Runs the tests' build of the binary, so that `./x test` compiles none of it again.
demo() {
    local profile=debug flags=() flag
    for flag; do
        [ "$flag" = --release ] && profile=release || flags+=("$flag")
    done
    setup
    if [ $profile = release ]; then
        build_release
    else
        # The package has no examples. Asking for them gives the dependencies the features that they have in tests.
        cargo build --locked --bin rangekv --examples
        say "this build checks its invariants, and is only partly optimised. For full speed: ./x demo --release"
    fi
    exec "$CARGO_TARGET_DIR/$profile/rangekv" demo "${flags[@]}"
}

fix() {
    cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged
    cargo fmt --all
}

# Only these builds name their commit in --version. The tests' build would else be compiled again after each commit.
build_release() {
    local commit=${RANGEKV_COMMIT:-}
    if [[ -z $commit && -e .git ]]; then
        commit=$(git describe --always --dirty --abbrev=12 --exclude '*') || say "--version will name no commit"
    fi
    RANGEKV_COMMIT=${commit:-unknown} cargo build --release --locked "$@"
}

# The release workflow runs the same steps, on several machines.
dist() {
    local name steps=(binary packages image chart manual verify) out=$CARGO_TARGET_DIR/dist binary=$CARGO_TARGET_DIR/release/rangekv
    for name; do
        declare -F "dist_$name" >/dev/null || die "there is no step '$name'; there are ${steps[*]}"
    done
    if [ $# -eq 0 ]; then
        rm -rf "$out"
        set -- "${steps[@]}"
    fi
    mkdir -p "$out"
    for name; do
        say "dist: $name"
        "dist_$name"
        [ -z "$(ls "$out")" ] || deploy/release.sh sums "$out"
    done
}

# A release must run on other machines, so RocksDB is linked in.
dist_binary() {
    unset ROCKSDB_LIB_DIR ROCKSDB_STATIC
    RANGEKV_ROCKSDB=source setup
    build_release
    check_size "$binary"
}

dist_packages() {
    have dpkg-shlibdeps && have python3 || install dpkg-dev python3
    deploy/dist.sh "$binary" "$out"
    # Status 77: this machine can't install the package, and the script has said why.
    python3 -B tests/package/install.py "$out" || [[ $? -eq 77 && ${CI:-false} = false ]]
}

dist_image() {
    docker info >/dev/null 2>&1 || { leave_out "the image and its SBOM need a Docker Engine"; return; }
    deploy/release.sh image "$out" "$binary"
}

dist_chart() {
    conda_program helm kubernetes-helm=4
    have helm || { leave_out "the chart needs helm or micromamba"; return; }
    deploy/release.sh chart "$out"
}

dist_manual() {
    manual
    deploy/release.sh manual "$out" "$CARGO_TARGET_DIR/manual"
}

dist_verify() {
    have minisign || install minisign
    python3 -B tests/package/release.py "$out"
}

# Somebody who wants only the package needs no Docker. A release must be complete.
leave_out() {
    [ "${CI:-false}" = false ] || die "$1"
    say "left out: $1"
}

# Bounds the stripped binary of a release, with RocksDB linked in.
check_size() {
    local bytes bytes_max=$((64 << 20))
    strip -o "$1.stripped" "$1"
    bytes=$(stat --format %s "$1.stripped")
    rm "$1.stripped"
    say "the release's binary has $bytes bytes"
    [ "$bytes" -le $bytes_max ] || die "the release's binary may have $bytes_max bytes"
}

# Missing Debian packages for ./x compare --rtt and ./x figures.
missing_for_distance() {
    have etcd || echo etcd-server
    have etcdctl || echo etcd-client
    ruby -e 'require "sidekiq"' 2>/dev/null || echo ruby-sidekiq
    python3 -c 'import ensurepip, venv' 2>/dev/null || echo python3-venv
}

setup_for_distance() {
    install_missing missing_for_distance
    python_packages "$CARGO_TARGET_DIR/applications" tests/redis/applications/requirements.txt
}

setup_for_peers() {
    conda_program redis redis-server=8.8
    conda_program kvrocks kvrocks=2.14
}

# With the relay. The package `rangekv` decides the features of dependencies, see part_flags.
build_for_benchmarks() { build_release --package rangekv --package rangekv-bench --bins; }

compare() {
    if [[ " $* " == *" --rtt"[\ =]* || ${1-} == databases ]]; then
        setup_for_distance
    fi
    if ! [[ " $* " =~ \ (--help|-h)\  ]]; then
        setup
        have python3 || install python3
        [ "${1-}" != applications ] || setup_for_peers
        [ "${1-}" != throwaway ] || conda_program redis redis-server=8.8
        if [ "${1-}" = ranking ]; then
            python3 -c 'import ensurepip, venv' 2>/dev/null || install python3-venv
            python_packages "$CARGO_TARGET_DIR/tantivy" deploy/bench/scenarios/requirements-ranking.txt
        fi
        build_for_benchmarks
    fi
    exec deploy/bench/compare.py "$@"
}

figures() {
    # Rendering needs no server and no build.
    if [[ " $* " =~ \ (--render|--help|-h)[\ =] ]]; then
        python3 -c 'import ensurepip, venv' 2>/dev/null || install python3-venv
    else
        setup
        setup_for_distance
        [[ " $* " != *applications* ]] || setup_for_peers
        build_for_benchmarks
    fi
    python_packages "$CARGO_TARGET_DIR/charts" deploy/bench/figures/requirements.txt
    exec "$CARGO_TARGET_DIR/charts/bin/python3" -B deploy/bench/figures/main.py "$@"
}

# Runs the release, unless RANGEKV and RANGEKV_RELAY name other programs.
soak() {
    setup
    python3 -c 'import ensurepip, venv' 2>/dev/null || install python3-venv
    [[ -n ${RANGEKV:-} && -n ${RANGEKV_RELAY:-} || " $* " =~ \ (--help|-h)\  ]] || build_for_benchmarks
    python_packages "$CARGO_TARGET_DIR/charts" deploy/bench/figures/requirements.txt
    export RANGEKV_TEST_RESULTS=${RANGEKV_TEST_RESULTS:-$CARGO_TARGET_DIR/test-results}
    exec "$CARGO_TARGET_DIR/charts/bin/python3" -B tests/soak/soak.py "$@"
}

command=${1:-}
[ $# -gt 0 ] && shift
target_dir
case $command in
    test) begin_steps; run_tests "$@"; finish ;;
    slices) slices ;;
    check) begin_steps; check "$@"; finish ;;
    demo) demo "$@" ;;
    build-times) exec tests/build_times.py "$@" ;;
    sim)
        setup
        [[ " $* " != *" --bug"* ]] || planted=(--features rangekv-sim/planted-bugs)
        build_with_tests sim "${planted[@]}"
        exec "$CARGO_TARGET_DIR/debug/rangekv-sim" "$@"
        ;;
    acceptance)
        setup
        setup_for_processes
        build_with_tests process
        exec "$CARGO_TARGET_DIR/python/bin/python3" -B tests/acceptance/run.py "$CARGO_TARGET_DIR/debug/rangekv" "$@"
        ;;
    manual) manual ;;
    fix) setup; fix ;;
    compare) compare "$@" ;;
    figures) figures "$@" ;;
    soak) soak "$@" ;;
    dist) dist "$@" ;;
    audit) audit ;;
    cargo) setup; exec cargo "$@" ;;
    setup) setup; setup_for_processes ;;
    help | -h | --help) usage ;;
    *) usage >&2; exit 2 ;;
esac
