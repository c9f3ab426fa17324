# A tag such as v0.2.0 makes a release, with the commands that docs/testing.md describes. Started
# by hand on a branch, the workflow builds and tests everything and publishes nothing.
name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: 0

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 330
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
      - name: The tag names the version in Cargo.toml
        if: github.ref_type == 'tag'
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: git config --global --add safe.directory '*'
      - run: rustup target add x86_64-unknown-linux-musl aarch64-unknown-linux-{gnu,musl}
      - run: make audit
      - run: make test-release && cp target/dist/SHA256SUMS target/tested.sha256
      - run: make e2e-arm64 unit-arm64 reproducible
      - name: The x86-64 files are still those that were tested
        working-directory: target/dist
        run: sha256sum --check ../tested.sha256
      - uses: actions/upload-artifact@v7
        if: failure()
        with:
          name: evidence
          path: |
            target/gate/*.log
            target/gate/dump
          if-no-files-found: ignore
      - uses: actions/upload-artifact@v7
        with:
          name: dist
          path: target/dist
          if-no-files-found: error
      - run: make docs
      - uses: actions/upload-pages-artifact@v5
        with:
          path: target/site

  # Only the following jobs may write, and they run no code of a dependency.
  publish:
    if: github.ref_type == 'tag'
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
      packages: write
      id-token: write
      attestations: write
    env:
      GH_TOKEN: ${{ github.token }}
      REGISTRY: ${{ vars.REGISTRY }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          name: dist
          path: target/dist
      - name: Push the image under the name of this repository
        id: image
        run: |
          buildah login --username "$GITHUB_ACTOR" --password-stdin \
            "${REGISTRY:?set the repository variable REGISTRY}" <<<"$GH_TOKEN"
          name=$REGISTRY/${GITHUB_REPOSITORY,,}
          packages/publish-image.sh "$name"
          digest=$(grep -o -m 1 'sha256:[0-9a-f]*' target/dist/weft.yaml)
          printf 'name=%s\ndigest=%s\n' "$name" "$digest" >>"$GITHUB_OUTPUT"
      - name: Attest the image
        uses: actions/attest-build-provenance@v4
        with:
          subject-name: ${{ steps.image.outputs.name }}
          subject-digest: ${{ steps.image.outputs.digest }}
      - name: Attest the files
        uses: actions/attest-build-provenance@v4
        with:
          subject-path: |
            target/dist/weft*
            target/dist/SHA256SUMS
      - name: Publish the files
        working-directory: target/dist
        run: gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file NOTES.md weft* SHA256SUMS

  site:
    needs: publish
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      pages: write
      id-token: write
    environment: github-pages
    steps:
      - uses: actions/deploy-pages@v5
