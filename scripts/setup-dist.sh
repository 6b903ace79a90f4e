#!/usr/bin/env bash
# Installs what `make dist` needs, and the Python packages of `make test-dist`.
# shellcheck source=scripts/lib.sh
source "$(dirname "$0")/lib.sh"

have dpkg-deb || die "dpkg-deb is missing: install dpkg with your package manager, then try again"
need_venv "${CARGO_TARGET_DIR:-target}/dist-venv" tests/dist/requirements.txt
need_node_modules clients/typescript
have helm || tests/setup/fetch-servers.sh --only helm
have helm || [ -x "${CARGO_TARGET_DIR:-target}/test-servers/helm" ] || die "helm is missing: install it, https://helm.sh, then try again"
