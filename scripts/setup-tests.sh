#!/usr/bin/env bash
# Installs what the tests need: Debian's Redis, newer servers, Python clients and the Java and Go drivers under target, Node
# clients beside their tests. Each part is done once, and then again only when its list of packages has changed.
# shellcheck source=scripts/lib.sh
source "$(dirname "$0")/lib.sh"

PYTHON_LIST=tests/clients/python/requirements.txt
NODE_FOLDER=tests/clients/node
VENV=${CARGO_TARGET_DIR:-target}/test-venv
SERVERS=tests/setup/fetch-servers.sh

need_rust
have redis-server || apt_install redis-server
{ have redis-cli && have redis-benchmark; } || apt_install redis-tools

# A browser for the page.
have chromium || apt_install chromium fonts-dejavu-core

# The model checker for tests/model.
have spin || apt_install spin

# What checks configs/ and runs it: the tools that its files are for.
have promtool || apt_install prometheus
have amtool || apt_install prometheus-alertmanager
have prometheus-pushgateway || apt_install prometheus-pushgateway
have shellcheck || apt_install shellcheck
have age || apt_install age
{ have zstd && have curl; } || apt_install zstd curl
have bwrap || apt_install bubblewrap
have kubectl || apt_install kubernetes-client
have systemd-analyze || apt_install systemd

# The PHP lock libraries. Their tests are skipped on a system without Debian's packages.
if ! have_php_libraries && have apt-get; then
    apt_install php-cli php-redis php-illuminate-cache php-illuminate-redis php-symfony-lock
fi

need_venv "$VENV" "$PYTHON_LIST"

# Debian's own Python has no pip, the environment's has.
PATH="$(cd "$VENV" && pwd)/bin:$PATH"
"$SERVERS"

need_node_modules "$NODE_FOLDER"

scripts/build-drivers.sh
