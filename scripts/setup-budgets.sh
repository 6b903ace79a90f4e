#!/usr/bin/env bash
# Installs what bench/run budgets runs.
# shellcheck source=scripts/lib.sh
source "$(dirname "$0")/lib.sh"
need_rust
have redis-server || apt_install redis-server
have python3 || apt_install python3
have valgrind || apt_install valgrind
