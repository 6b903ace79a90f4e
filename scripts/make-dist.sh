#!/usr/bin/env bash
# Packs the files of a release, and their checksums, into target/dist. scripts/setup-dist.sh installs the tools.
# usage: scripts/make-dist.sh STATIC-BINARY
# shellcheck source=scripts/lib.sh
source "$(dirname "$0")/lib.sh"

binary=${1:?usage: make-dist.sh STATIC-BINARY}
TARGET=$(realpath -m "${CARGO_TARGET_DIR:-target}")
PATH="$PATH:$TARGET/test-servers"
umask 022

version=$(scripts/check_versions.py)
binary_version=$("$binary" --version)
[[ $binary_version == "lockgate $version "* ]] || die "$binary is $binary_version, but Cargo.toml has $version: run \`make static\`"

# target/dist appears only when it is complete.
rm -rf "$TARGET/dist"
stage=$(mktemp -d "$TARGET/dist.XXXXXX")
trap 'rm -rf "$stage"' EXIT
output=$stage/dist
mkdir "$output"

pack_archive() {
    local name
    name=lockgate-$version-linux-$(uname -m)
    PREFIX=/usr/local DESTDIR=$stage/root scripts/install.sh "$binary" >/dev/null
    mv "$stage/root/usr/local" "$stage/$name"
    mv "$stage/root/etc/lockgate" "$stage/$name/share/doc/lockgate/examples"
    chmod 644 "$stage/$name"/share/doc/lockgate/examples/*
    strip --strip-unneeded "$stage/$name/bin/lockgate"
    # Files only: an entry for a folder would change the owner and mode of one that exists in /usr/local, or replace a link there.
    (cd "$stage" && find "$name" -type f | LC_ALL=C sort | tar --create --gzip --owner=0 --group=0 --file "$output/$name.tar.gz" --files-from -)
}

pack_wheel() {
    "$TARGET/dist-venv/bin/python" -m pip --quiet --disable-pip-version-check wheel --no-deps --wheel-dir "$output" clients/python
}

pack_npm() (
    # scripts/build-packages.sh compiles into the same folder.
    exec 9>"$TARGET/packages.lock"
    flock 9
    cd clients/typescript
    rm -rf dist
    npm pack --loglevel=error --pack-destination "$output" >&2
)

pack_chart() {
    helm package --destination "$stage" configs/helm/lockgate >/dev/null
    # Helm and npm choose the same name.
    mv "$stage/lockgate-$version.tgz" "$output/lockgate-chart-$version.tgz"
}

pack_archive
scripts/make-deb.sh "$binary" "$output" >/dev/null
pack_wheel
pack_npm
pack_chart
(cd "$output" && sha256sum lockgate* >SHA256SUMS)
mv "$output" "$TARGET/dist"
ls -1 "$TARGET"/dist/*
