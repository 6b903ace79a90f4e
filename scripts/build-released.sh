#!/usr/bin/env bash
# Extracts each released commit into FOLDER/COMMIT and builds it there, for `make test-release`. With a MODULE such as format_2, only that one.
# shellcheck source=scripts/lib.sh
source "$(dirname "$0")/lib.sh"

parent=${1:?usage: build-released.sh FOLDER [MODULE]}
module=${2:-[a-z0-9_]+}
commits=$(sed -nE 's/^release!\('"$module"',.*"([0-9a-f]+)".*/\1/p' tests/release/main.rs)
[ -n "$commits" ] || die "tests/release/main.rs lists no such release"

need_rust
for commit in $commits; do
    folder=$parent/$commit
    if [ ! -f "$folder/Cargo.toml" ]; then
        git cat-file -e "$commit^{commit}" 2>/dev/null ||
            die "this clone lacks commit $commit: run \`git fetch --unshallow\`, then try again"
        mkdir -p "$folder.part"
        git archive "$commit" | tar -x -C "$folder.part"
        # Below this repository, cargo would take a package without a workspace for a member of today's.
        grep -qx '\[workspace\]' "$folder.part/Cargo.toml" || printf '\n[workspace]\n' >>"$folder.part/Cargo.toml"
        mv -T "$folder.part" "$folder"
    fi
    CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false cargo build --locked --package lockgate --manifest-path "$folder/Cargo.toml" --target-dir "$folder/target"
done
