# Builds the image: the binary `/app`, the C libraries and CA certificates that it needs, and nothing else. There is no shell.
#
#   docker build -f deploy/Dockerfile -t rangekv .
#
# BUILDER  image for compiling: Debian with Rust. It determines the C library in the image.
# RUNTIME  base image; by default empty (scratch). Any image of BUILDER's distribution works too.
# VERSION, REVISION, SOURCE_DATE_EPOCH  for the labels and file times. REVISION is also the commit in `--version`.
#          The same sources, BUILDER and arguments give the same files, byte for byte.
ARG BUILDER=docker.io/library/rust:1.100-bookworm
ARG RUNTIME=scratch

FROM ${BUILDER} AS build
RUN apt-get update -qq && apt-get install -y -qq --no-install-recommends g++ libclang-dev \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
# Keep paths of the build machine out of the binary.
ARG SOURCE_DATE_EPOCH=0
ARG REVISION=unknown
RUN RUSTFLAGS="--remap-path-prefix=/src=/rangekv --remap-path-prefix=${CARGO_HOME}=/cargo" \
    RANGEKV_COMMIT="${REVISION}" cargo build --release --locked \
    && deploy/rootfs.sh target/release/rangekv /image

FROM ${RUNTIME}
COPY --from=build /image /
# If started as root, the process gives the data directory to this user and continues as this user. With `docker
# run --user` it runs as the given user from the start.
ENV RANGEKV_USER=65532:65532 RANGEKV_ADDRESS_FILE=/run/rangekv/address
# A published port does not reach the container's loopback. Stores with --id or any address flag ignore this variable.
ENV RANGEKV_SINGLE_NODE_HOST=0.0.0.0
ARG VERSION=unknown
ARG REVISION=unknown
LABEL org.opencontainers.image.title="RangeKV" \
      org.opencontainers.image.description="A Multi-Raft sharded key-value store that speaks Redis and DynamoDB" \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}"
# gRPC (Raft, RaftAdmin, Distribution), Redis, DynamoDB, status and metrics, KV over HTTP
EXPOSE 50051 6379 8000 8080 9080
WORKDIR /data
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=5s --timeout=5s --start-period=10s --retries=3 CMD ["/app", "probe"]
CMD ["/app", "start"]
