# For a tag such as v1.2.3: all checks, then a draft release of this repository with the files of `make dist`. Nothing goes to a registry.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  dist:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: rust:1.100-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Install Python, since Debian's is too old
        run: |
          micromamba create --yes --quiet --prefix /opt/python --override-channels --channel conda-forge python=3.15
          echo /opt/python/bin >>"$GITHUB_PATH"
      # The checkout belongs to the runner's user, and the job runs as root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: scripts/check_versions.py --tag "$GITHUB_REF_NAME"
      - run: make test-dist
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: target/dist
          if-no-files-found: error

  draft:
    needs: [ci, dist]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: dist
          path: dist
      - run: sha256sum --check --strict SHA256SUMS
        working-directory: dist
      - name: Create the draft
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag --title "Lockgate ${GITHUB_REF_NAME#v}" \
            --notes "The [changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md) has the changes and the upgrade steps."
