#!/usr/bin/env bash
# Checks .github/workflows with actionlint, which passes the steps' commands to shellcheck.
# shellcheck source=scripts/lib.sh
source "$(dirname "$0")/lib.sh"

PATH="$PATH:$(realpath -m "${CARGO_TARGET_DIR:-target}/test-servers")"
have actionlint || tests/setup/fetch-servers.sh --only actionlint
if ! have actionlint; then
    say "SKIPPED, no actionlint: the workflows in .github"
    exit 0
fi
have shellcheck || apt_install shellcheck
actionlint
