#!/usr/bin/env bash
# Runs cargo-deny with deny.toml. Advisories need the RustSec database, which no package registry carries: if it cannot be
# fetched, that part is skipped with a message.
# shellcheck source=scripts/lib.sh
source "$(dirname "$0")/lib.sh"

need_rust
TOOLS=$(realpath -m "${CARGO_TARGET_DIR:-target}/test-servers/conda/cargo-deny")
PATH="$PATH:$TOOLS/bin"
if ! have cargo-deny && have micromamba; then
    micromamba create --yes --quiet --prefix "$TOOLS" --channel conda-forge cargo-deny=0.19 >&2 || true
fi
if ! have cargo-deny; then
    say "SKIPPED: cargo-deny is missing; install it with 'cargo install --locked cargo-deny'"
    exit 0
fi

cargo-deny --locked check bans sources
if timeout 20 cargo-deny fetch db 2>/dev/null; then
    cargo-deny --locked check advisories
else
    say "SKIPPED advisories: could not fetch the RustSec database"
fi
