#!/bin/sh
# Cargo compiles the crates of this workspace through this script: ./x sets RUSTC_WORKSPACE_WRAPPER.
#
# Test programs are compiled without optimisation. Unit tests compile their whole crate a second time, and optimising
# that copy takes far longer than running it. The libraries that the simulation, the integration tests and the binary
# link stay optimised. A Cargo profile can't say this, because it applies to all targets of a package.
#
# The models of protocols are the exception: their search through millions of states is compiled into the test program.
[ "${CARGO_PKG_NAME:-}" != rangekv-protocol ] || exec "$@"
for argument; do
    [ "$argument" != --test ] || exec "$@" -C opt-level=0
done
exec "$@"
