#!/bin/sh
# Cargo compiles the crates of this workspace through this script: ./x sets RUSTC_WORKSPACE_WRAPPER.

# An incremental build has many units, and by default links them with thin LTO, which repeats most of the work after each edit.
# The profile can't turn LTO off: a dependency that build scripts use too would then be compiled anew for each choice of packages.
[ "${CARGO_PROFILE_DEV_INCREMENTAL:-}" != true ] || set -- "$@" -C lto=off

# Test programs are compiled without optimisation. Unit tests compile their whole crate a second time, and optimising
# that copy takes far longer than running it. The libraries that the simulation, the integration tests and the binary
# link stay optimised. A Cargo profile can't say this, because it applies to all targets of a package.
#
# The exceptions are small, and run long in their own code, such as a search through millions of states.
case ${CARGO_PKG_NAME:-}/${CARGO_CRATE_NAME:-} in
    rangekv-protocol/* | rangekv-model-redis/integration | rangekv-pd/integration) exec "$@" ;;
esac
for argument; do
    [ "$argument" != --test ] || exec "$@" -C opt-level=0
done
exec "$@"
