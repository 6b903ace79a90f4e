#!/usr/bin/env bash
# Extracts the released commit into the given folder and builds it there, for `make test-release`.
# shellcheck source=scripts/lib.sh
source "$(dirname "$0")/lib.sh"

RELEASED=adf7ccf
folder=${1:?usage: build-released.sh FOLDER}

need_rust
if [ ! -f "$folder/Cargo.toml" ]; then
    git cat-file -e "$RELEASED^{commit}" 2>/dev/null ||
        die "this clone lacks commit $RELEASED: run \`git fetch --unshallow\`, then try again"
    mkdir -p "$folder.part"
    git archive "$RELEASED" | tar -x -C "$folder.part"
    # Below this repository, cargo would otherwise take it for a member of today's workspace.
    printf '\n[workspace]\n' >>"$folder.part/Cargo.toml"
    mv -T "$folder.part" "$folder"
fi
cargo build --locked --manifest-path "$folder/Cargo.toml" --target-dir "$folder/target"
