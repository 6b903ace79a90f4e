#!/usr/bin/env bash
# Builds and runs a program in go/.
# usage: run_go.sh FOLDER [ARGUMENT...]
# shellcheck source=scripts/lib-drivers.sh
source "$(dirname "$0")/../../scripts/lib-drivers.sh"

need_go
go -C bench/package_figures/go run -buildvcs=false "$@"
