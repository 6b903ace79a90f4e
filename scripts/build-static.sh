#!/usr/bin/env bash
# Builds target/static/lockgate with the C library in it. Only the last step differs from the usual release build: what the program is
# made of is shared with that.
# shellcheck source=scripts/lib.sh
source "$(dirname "$0")/lib.sh"
need_rust

out=${CARGO_TARGET_DIR:-target}
cargo rustc --release --locked --bin lockgate -- -C target-feature=+crt-static
mkdir -p "$out/static"
cp "$out/release/lockgate" "$out/static/lockgate"
headers=$(objdump -p "$out/static/lockgate")
if grep -qw NEEDED <<<"$headers"; then
    die "the program still asks for libraries of this system"
fi
say "$out/static/lockgate needs no libraries"
