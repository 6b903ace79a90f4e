#!/usr/bin/env bash
# Runs cargo-deny with deny.toml. Advisories need the RustSec database, which no package registry carries: if it cannot be
# fetched, that part is skipped with a message.
# shellcheck source=scripts/lib.sh
source "$(dirname "$0")/lib.sh"

need_cargo_tool cargo-deny 0.19

cargo-deny --locked check bans sources
if reason=$(timeout 20 cargo-deny fetch db 2>&1); then
    cargo-deny --locked check advisories
else
    say "SKIPPED, the RustSec database could not be fetched: advisories"
    say "${reason:-no answer within 20 s}"
fi
