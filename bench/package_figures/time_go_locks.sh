#!/usr/bin/env bash
# Builds and runs the program in go/, which gets the arguments.
# shellcheck source=scripts/lib-drivers.sh
source "$(dirname "$0")/../../scripts/lib-drivers.sh"

need_go
go -C bench/package_figures/go run -buildvcs=false . "$@"
