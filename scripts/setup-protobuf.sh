#!/usr/bin/env bash
# Installs what the etcd client of bench/driver is built with.
# shellcheck source=scripts/lib.sh
source "$(dirname "$0")/lib.sh"
have protoc && [ -f /usr/include/google/protobuf/descriptor.proto ] || apt_install protobuf-compiler libprotobuf-dev
