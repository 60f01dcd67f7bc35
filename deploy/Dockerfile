# The server and the Kubernetes controller as static binaries in an empty image. Build from the root of the repository:
#     docker build -f deploy/Dockerfile --build-arg PONTOON_COMMIT="$(git rev-parse HEAD)" -t pontoon .
# `--target server` leaves the controller out. The Helm chart needs it for Keyspace resources and to scale down.
# or, with a binary that was built on this machine and no network: deploy/local-image

# The base of all images; `deploy/local-image` uses only this stage. It has no shell and no shared libraries.
FROM scratch AS base
USER 65532:65532
# Inside a container the loopback address would be of no use. Flags of `docker run` win over these.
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

FROM rust:1.95-bookworm AS build
WORKDIR /src
COPY . .
# The commit for `pontoon --version`. The build context has no .git.
ARG PONTOON_COMMIT
# Static against glibc. `--target` is needed although it names the machine's own: without it the flag would reach the
# procedural macros too, which cannot be static.
RUN profile=dist; case "$(uname -m)" in \
      x86_64) target=x86_64-unknown-linux-gnu ;; \
      aarch64) target=aarch64-unknown-linux-gnu ;; \
      *) echo "no target is known for $(uname -m)" >&2; exit 1 ;; \
    esac \
 && RUSTFLAGS="-C target-feature=+crt-static" \
    cargo build --profile "$profile" --locked --target "$target" -p pontoon-server \
 && install -D "target/$target/$profile/pontoon" /out/pontoon \
 && install -m 0644 /etc/ssl/certs/ca-certificates.crt /out/ca-certificates.crt \
 && install -d -o 65532 -g 65532 -m 0700 /out/data

FROM base AS server
COPY --from=build /out/pontoon /pontoon
# The public CAs, for backups over HTTPS.
COPY --from=build /out/ca-certificates.crt /etc/ssl/certs/
COPY --from=build --chown=65532:65532 /out/data /data
COPY --from=build --chown=65532:65532 /out/data /tmp
VOLUME /data

FROM build AS operator
RUN install "$(deploy/static-binary operator)" /out/pontoon-operator

FROM server
COPY --from=operator /out/pontoon-operator /pontoon-operator
