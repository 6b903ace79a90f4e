#!/usr/bin/env bash
# Builds the driver of the Go package and its tests with the race detector, in drivers/go-package under target. That is done again only when
# their sources have changed. It prints the folder of the Go toolchain's programs.
# shellcheck source=scripts/lib-drivers.sh
source "$(dirname "$0")/lib-drivers.sh"

SOURCES=tests/clients/go-package
OUTPUT=$DRIVERS/go-package

# Tests that start together must not build into the same folder.
mkdir -p "$OUTPUT"
exec 9>"$OUTPUT/build.lock"
flock 9

need_go
echo "$(go -C "$GO_DRIVER" env GOROOT)/bin"

checksums=$(find clients/go "$SOURCES" scripts/build-go-package.sh -type f -exec sha256sum {} + | LC_ALL=C sort)
cmp -s - "$OUTPUT/sources.sha256" <<<"$checksums" && exit
say "building $SOURCES …"
have cc || apt_install gcc libc6-dev
export CGO_ENABLED=1 CC=cc
go -C "$SOURCES" build -race -buildvcs=false -o "$OUTPUT/package-driver" .
go -C "$SOURCES" test -race -vet=off -c -o "$OUTPUT/package-tests" .
printf '%s\n' "$checksums" >"$OUTPUT/sources.sha256"
