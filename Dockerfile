# Two images: `lockgate` (the default) carries a redis-server and so also works alone, with the embedded upstream;
# `--target bare` leaves it out, for those who always set LOCKGATE_UPSTREAM.

FROM rust:1.95-slim-bookworm AS build
WORKDIR /src
COPY Cargo.toml Cargo.lock build.rs ./
COPY crates crates
COPY src src
COPY lua lua
# There is no repository here to ask.
ARG LOCKGATE_COMMIT
# The caches keep the dependencies. Our own files are touched, because a build context can have older times than the cache.
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/src/target \
    find build.rs crates src -name '*.rs' -exec touch {} + \
    && cargo build --release --locked \
    && strip -o lockgate target/release/lockgate

FROM debian:bookworm-slim AS bare
# CA certificates for rediss:// upstreams and https:// webhooks. No pinned version: Debian's updates replace it within its release.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates \
    && rm -rf /var/lib/apt/lists/*
# A fixed id, so that volumes can be prepared for it.
RUN groupadd --gid 7379 lockgate \
    && useradd --uid 7379 --gid lockgate --home-dir /data --no-create-home --shell /usr/sbin/nologin lockgate \
    && install -d -o lockgate -g lockgate -m 700 /data
COPY --from=build /src/lockgate /usr/local/bin/lockgate
COPY LICENSE /usr/share/doc/lockgate/LICENSE
# In a container the loopback is reached by nobody; which networks reach the port is decided where it is published.
ENV LOCKGATE_LISTEN=0.0.0.0:7379 \
    LOCKGATE_DATA_DIR=/data
USER 7379:7379
WORKDIR /data
EXPOSE 7379
STOPSIGNAL SIGTERM
# Lockgate only: Swarm and ECS replace an unhealthy container, which does not help while Redis is down.
HEALTHCHECK --interval=5s --timeout=4s --start-period=15s --retries=3 CMD ["lockgate", "ping", "--live", "--timeout", "3s"]
ENTRYPOINT ["lockgate"]
CMD ["serve"]

FROM bare AS lockgate
USER 0:0
# The program alone: the package's service and its settings are not needed. No pinned version: Debian's security updates
# replace it within its release.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install -y --no-install-recommends redis-server \
    && rm -rf /var/lib/apt/lists/* /etc/redis /var/lib/redis /var/log/redis
USER 7379:7379
VOLUME /data
