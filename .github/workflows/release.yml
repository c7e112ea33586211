name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Check that every suite has passed on this code
        run: make release-check MINUTES=0

  dist:
    needs: check
    strategy:
      matrix:
        include:
          - {arch: x86_64, folder: target/dist}
          - {arch: aarch64, folder: target/dist/aarch64}
    runs-on: ${{ vars.RUNNER || 'ubuntu-24.04' }}
    timeout-minutes: 150
    container:
      image: rust:1.100-bookworm
      # For buildah.
      options: --privileged
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Check that the tag names the version in Cargo.toml
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Prepare the container
        run: |
          git config --system --add safe.directory '*'
          rustup target add ${{ matrix.arch }}-unknown-linux-gnu
          ops/deps/install buildah python3-pip python3-venv
      - run: make dist ARCH=${{ matrix.arch }}
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.arch }}
          if-no-files-found: error
          path: |
            ${{ matrix.folder }}/kvkeep*
            ${{ matrix.folder }}/compose.yaml
            ${{ matrix.folder }}/SHA256SUMS

  draft:
    needs: dist
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
      - name: Draft a release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        # The other files for aarch64 have the same names as those for x86-64.
        run: |
          mv aarch64/*aarch64* aarch64/*.deb x86_64
          cd x86_64
          sha256sum compose.yaml kvkeep* >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes 'See CHANGELOG.md.' ./*
