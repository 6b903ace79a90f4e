# Runs the simulation of exclusion with seeds that no earlier run has tried. A failure prints the command that repeats it.
name: Fresh seeds

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  exclusion:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: rust:1.100-bookworm
    strategy:
      fail-fast: false
      matrix:
        topology: [one_server, sentinel, a_cluster]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Run with the default settings and with failover.strict
        shell: bash
        env:
          LOCKGATE_RUNS: 200
          TOPOLOGY: ${{ matrix.topology }}
        # The topologies are 1,000,000,000 seeds apart. The last line fails if the filter has missed a test.
        run: |
          LOCKGATE_FIRST_SEED=$(shuf -i 1000000-900000000 -n 1) \
            cargo test --locked --profile suite -p lockgate-sim --lib -- "no_lock_has_a_second_holder_on_$TOPOLOGY" \
            --test-threads 1 --nocapture | tee results.txt
          grep -q 'ok. 2 passed' results.txt
