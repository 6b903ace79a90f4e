# What backups need, and nothing else: docker build -t lockgate-backup configs/backup
# The image of the kit's servers, because the tools of an older Redis cannot read the snapshots of a newer one.
FROM redis:8.2
# No pinned versions: Debian's security updates replace them within its release.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install -y --no-install-recommends age ca-certificates curl zstd \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 7379 lockgate \
    && useradd --uid 7379 --gid lockgate --no-create-home --shell /usr/sbin/nologin lockgate \
    && install -d -o lockgate -g lockgate -m 700 /var/backups/lockgate
COPY lockgate-backup /usr/local/bin/lockgate-backup
USER 7379:7379
WORKDIR /
VOLUME /var/backups/lockgate
ENTRYPOINT []
CMD ["lockgate-backup", "every", "2h"]
