#!/usr/bin/env bash
# Installs what `make test` needs: Redis, the Python clients and the client packages under target, and the Node.js clients beside their tests.
# Each part is done once, and then again only when its list of packages or its sources have changed.
# shellcheck source=scripts/lib.sh
source "$(dirname "$0")/lib.sh"

need_cargo_tool cargo-nextest 0.9
have redis-server || apt_install redis-server
{ have redis-cli && have redis-benchmark; } || apt_install redis-tools

# Most systems have these two. The TLS tests make their certificates with openssl. Without ip, the tests that cut a network are skipped.
have openssl || apt_install openssl
if ! have ip && have apt-get; then
    apt_install iproute2
fi

need_venv "${CARGO_TARGET_DIR:-target}/test-venv" tests/clients/python/requirements.txt
need_node_modules tests/clients/node
scripts/build-packages.sh
