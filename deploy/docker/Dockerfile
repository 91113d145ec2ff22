# Builds Coffer from source:  docker build -f deploy/docker/Dockerfile -t coffer .
# To package a locally built binary without pulling a base image, use `make image`.
ARG RUST=1.95-bookworm
FROM docker.io/library/rust:${RUST} AS build
RUN apt-get update \
 && apt-get install -y --no-install-recommends g++ libclang-dev patch python3 util-linux \
 && rm -rf /var/lib/apt/lists/*
WORKDIR /coffer
COPY . .
ENV COFFER_CACHE=/cache
# Cache RocksDB: it dominates the build time and rarely changes.
RUN --mount=type=cache,target=/cache scripts/build/setup build \
 && cargo build --profile dist --locked \
 && deploy/docker/make-image target/dist/coffer /image --root

FROM scratch
COPY --from=build /image /
USER 10001:10001
ENV PATH=/usr/local/bin
LABEL org.opencontainers.image.title="coffer" \
      org.opencontainers.image.description="Self-hosted, encrypted and versioned file storage for teams" \
      org.opencontainers.image.licenses="Apache-2.0"
ENTRYPOINT ["/usr/local/bin/coffer"]
