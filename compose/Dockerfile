# Images of Meridian. Two targets:
#   prebuilt   copies an existing binary:
#              docker build --target prebuilt --build-arg PREBUILT=meridian -f compose/Dockerfile BINARY_DIRECTORY
#   (default)  builds from source:
#              docker build -t meridian -f compose/Dockerfile .
# Docker's classic builder runs all stages up to the target. `prebuilt` therefore precedes the stage that compiles. That
# builder also runs `prebuilt` for the default target, so PREBUILT defaults to a file that exists in every checkout.
ARG RUNTIME_BASE=debian:bookworm-slim
ARG BUILDER_BASE=rust:1.95-bookworm

FROM ${RUNTIME_BASE} AS runtime
# The node never writes into the image, so the root file system may be read-only. /cluster holds the output of `meridian
# init`, and /data holds the node's data. Both are created here so that new volumes belong to the node's user.
RUN groupadd --gid 10001 meridian && useradd --uid 10001 --gid 10001 --no-create-home --home-dir /data meridian \
    && install -d -o meridian -g meridian -m 0700 /cluster /data
# The CSI driver needs mount, util-linux and e2fsprogs, which the base has. xfsprogs is optional: it brings Python.
ARG PACKAGES
# Identity providers, remotes and webhooks are verified with the system's CAs.
RUN dpkg -s ca-certificates $PACKAGES >/dev/null 2>&1 || { apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates $PACKAGES && rm -rf /var/lib/apt/lists/*; }
ENV MERIDIAN_DATA=/data
VOLUME ["/data"]
STOPSIGNAL SIGTERM
# `meridian ready` finds the node of `meridian server`. With `meridian node`, set MERIDIAN_ENDPOINT to its REST port.
HEALTHCHECK --interval=5s --timeout=5s --start-period=30s --retries=3 CMD ["meridian", "ready"]
ENTRYPOINT ["meridian"]
CMD ["server"]
EXPOSE 9000 9001

FROM runtime AS prebuilt
ARG PREBUILT=compose/Dockerfile
COPY ${PREBUILT} /usr/local/bin/meridian
USER 10001:10001

FROM ${BUILDER_BASE} AS builder
RUN apt-get update && apt-get install -y --no-install-recommends libclang-dev npm && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
ENV MERIDIAN_CONSOLE_REQUIRED=1
# For `meridian --version`: --build-arg MERIDIAN_COMMIT=$(git rev-parse --short=12 HEAD)
ARG MERIDIAN_COMMIT
RUN cargo build --locked --profile dist --bin meridian && strip -o /meridian target/dist/meridian

FROM runtime
COPY --from=builder /meridian /usr/local/bin/meridian
USER 10001:10001
