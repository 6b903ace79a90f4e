#!/usr/bin/env bash
# Installs what the etcd client of bench/driver is built with.
# shellcheck source=scripts/lib.sh
source "$(dirname "$0")/lib.sh"
if ! have protoc || [ ! -f /usr/include/google/protobuf/descriptor.proto ]; then
    apt_install protobuf-compiler libprotobuf-dev
fi
