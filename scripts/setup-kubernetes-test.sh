#!/usr/bin/env bash
# Installs what `make test-kubernetes` needs on this machine. The cluster and the images are yours.
# shellcheck source=scripts/lib.sh
source "$(dirname "$0")/lib.sh"

have kubectl || apt_install kubernetes-client
need_venv "${CARGO_TARGET_DIR:-target}/kit-venv" tests/kit/requirements.txt
have helm || tests/setup/fetch-servers.sh
have helm || [ -x "${CARGO_TARGET_DIR:-target}/test-servers/helm" ] || die "helm is missing: install it, https://helm.sh, then try again"
