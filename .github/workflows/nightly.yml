# The parts of `make test-nightly`, each on a machine of its own, and the check for known
# vulnerabilities.
name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: 0

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        parts:
          - test-timed
          - test-without-root
          - e2e-internet
          - e2e-chaos
          - e2e-networks e2e-networks-kernel e2e-underlays e2e-policies
          - e2e-soak
          - fuzz
          - fuzz-tenant
          - sim-worlds sim-membership
          - bench-instructions
          - bench-scale
          - check-features audit
          - e2e-upgrade e2e-podman e2e-names e2e-docker-13 e2e-used-hosts
          - e2e-edge
          - e2e-kernel e2e-package e2e-units
          - e2e-admission e2e-kubernetes-all
          - e2e-rollout
          - e2e-conformance
    container:
      image: rust:1.100.1-bookworm
      # The tests make namespaces, and containerd cannot keep its layers on an overlay.
      options: --privileged --volume /tmp
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # the tests of upgrades build the baseline, an earlier commit
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
      - run: git config --global --add safe.directory '*'
      - run: make test-nightly PARTS="${{ matrix.parts }}"
      - uses: actions/upload-artifact@v7
        if: failure()
        with:
          name: evidence of ${{ matrix.parts }}
          path: |
            target/dump
            target/fuzz/found
          if-no-files-found: ignore

  # "Try it in kind" of docs/kubernetes.md, which also covers kubeadm, containerd 2 and cgroup v2.
  kind:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: >-
          docker run --rm --volume "$PWD:/weft" --workdir /weft rust:1.100.1-bookworm
          sh -c "git config --global --add safe.directory '*' && rustup target add x86_64-unknown-linux-musl && make image"
      - run: echo "$PWD/target/static/x86_64/bin" >>"$GITHUB_PATH"
      - run: kind create cluster --config examples/daemonset/kind.yaml
      - run: kind load image-archive target/image/weft.tar
      - run: kubectl apply -f examples/daemonset/weft.yaml
      - run: kubectl -n kube-system create secret generic weft --from-literal=secret="$(weft secret generate)"
      - run: kubectl -n kube-system rollout status daemonset weft --timeout=5m
      - run: weft connectivity-test
