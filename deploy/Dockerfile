# The server and the Kubernetes controller as static binaries in an empty image. Build from the root of the repository:
#     docker build -f deploy/Dockerfile --build-arg PONTOON_COMMIT="$(git rev-parse HEAD)" -t pontoon .
# `--target server` leaves the controller out; the Helm chart needs it. `deploy/local-image` makes the image from local binaries.
#
# The dependencies are compiled in layers of their own, which a change of the sources leaves in the cache. Unlike cache mounts,
# layers also work with Docker's classic builder and with caches in a registry.

# An image with Cargo, Bash, a C compiler and the static glibc.
ARG RUST_IMAGE=rust:1.100-bookworm

# The base of all images; `deploy/local-image` uses only this stage. It has no shell and no shared libraries.
FROM scratch AS base
USER 65532:65532
# Inside a container the loopback address would be of no use. On these addresses, a store starts only with mutual TLS or with
# PONTOON_INSECURE=true. Flags of `docker run` win over these variables.
ENV PONTOON_DATA_DIR=/data \
    PONTOON_LISTEN_CLIENT=0.0.0.0:2379 \
    PONTOON_LISTEN_PEER=0.0.0.0:2380 \
    PONTOON_METRICS_LISTEN=0.0.0.0:2381
EXPOSE 2379 2380 2381
STOPSIGNAL SIGTERM
# The image has no shell or curl. `probe` asks /livez on PONTOON_METRICS_LISTEN, which needs no login or certificate.
HEALTHCHECK --interval=10s --timeout=5s --start-period=10s \
    CMD ["/pontoon", "probe", "--timeout", "3s"]
ENTRYPOINT ["/pontoon"]
CMD ["serve"]

# The manifests and lock files, with an empty source file for each target.
FROM $RUST_IMAGE AS manifests
WORKDIR /src
COPY . .
RUN mkdir /manifests \
 && find . -name Cargo.toml -o -name Cargo.lock | xargs cp --parents -t /manifests .cargo/config.toml deploy/static-binary \
 && for manifest in Cargo.toml operator/Cargo.toml; do \
      cargo metadata --no-deps --format-version 1 --manifest-path $manifest >>/targets.json || exit; \
    done \
 && echo '#![allow(dead_code, missing_docs)] fn main() {}' >/empty.rs \
 && grep -o '"src_path":"/src/[^"]*' /targets.json | cut -d/ -f3- | xargs -I{} install -D -m 0644 /empty.rs /manifests/{}

FROM $RUST_IMAGE AS build
WORKDIR /src
# Cargo's profile for the server. `release` compiles much faster, and gives a slower server.
ARG PROFILE=dist
# The binaries are stripped, so line tables would only cost time and memory.
ENV CARGO_PROFILE_DIST_DEBUG=false
COPY --from=manifests /manifests .
RUN deploy/static-binary
COPY crates crates
COPY proto proto
COPY deploy/prometheus deploy/prometheus
# The commit for `pontoon --version`. The build context has no .git.
ARG PONTOON_COMMIT
# Cargo compares modification times, and the sources may be older than the build of the empty files.
RUN find crates proto -name '*.rs' -exec touch {} + \
 && binary=$(deploy/static-binary) \
 && install -D --strip "$binary" /out/pontoon \
 && install -m 0644 /etc/ssl/certs/ca-certificates.crt /out/ca-certificates.crt \
 && install -d -m 0700 /out/data \
 && install -d -m 1777 /out/root/tmp

FROM base AS server
COPY --from=build /out/pontoon /pontoon
# The public CAs, for backups over HTTPS.
COPY --from=build /out/ca-certificates.crt /etc/ssl/certs/
COPY --from=build --chown=65532:65532 /out/data /data
# /tmp, which any user may write. COPY keeps the mode of a subdirectory.
COPY --from=build /out/root /
VOLUME /data

FROM $RUST_IMAGE AS operator
WORKDIR /src
COPY --from=manifests /manifests .
RUN deploy/static-binary operator
COPY crates crates
COPY proto proto
COPY operator/src operator/src
RUN find crates proto operator/src -name '*.rs' -exec touch {} + \
 && binary=$(deploy/static-binary operator) \
 && install -D --strip "$binary" /out/pontoon-operator

FROM server
COPY --from=operator /out/pontoon-operator /pontoon-operator
