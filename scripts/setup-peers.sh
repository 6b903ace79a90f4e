#!/usr/bin/env bash
# Installs what tests/peers needs: Redis, HAProxy, Go and the runner's Python environment. The runner downloads the projects themselves.
# shellcheck source=scripts/lib-drivers.sh
source "$(dirname "$0")/lib-drivers.sh"

PEERS_TARGET=${CARGO_TARGET_DIR:-target}/peers
PATH="$PATH:/usr/sbin:/sbin"

have redis-server || apt_install redis-server
have haproxy || apt_install haproxy
have ip || apt_install iproute2
{ have unshare && have setpriv; } || apt_install util-linux
have mount || apt_install mount
need_venv "$PEERS_TARGET/venv" tests/peers/requirements.txt

need_go
ln -sfn "$(go -C "$GO_DRIVER" env GOROOT)/bin/go" "$PEERS_TARGET/go"

[ "$(id -u)" = 0 ] || unshare --user --map-root-user --net --mount true ||
    die "the suites need namespaces of their own, and this user may not create any: allow user namespaces, or run the tests as root"
