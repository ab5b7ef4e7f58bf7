# Builds and tests everything before it publishes anything. The GitHub release stays a draft until the last job.
# deploy/release/README.md describes the one-time setup.
name: Release

on:
  push:
    tags: ["v*"]

permissions: {}

concurrency:
  group: release

defaults:
  run:
    shell: bash

env:
  RUSTUP_TOOLCHAIN: "1.100"

jobs:
  version:
    name: Check the version
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: deploy/release/check-version "$GITHUB_REF_NAME"

  test:
    name: Test
    needs: version
    uses: ./.github/workflows/ci.yml # zizmor: ignore[self-repository] actionlint rejects the form `$/`
    permissions:
      contents: read

  build:
    name: Build ${{ matrix.target }}
    needs: version
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 150
    permissions:
      contents: read
    strategy:
      matrix:
        include:
          - { target: x86_64-unknown-linux-musl, runner: ubuntu-24.04 }
          - { target: aarch64-unknown-linux-musl, runner: ubuntu-24.04-arm }
          - { target: aarch64-apple-darwin, runner: macos-15 }
    env:
      TARGET: ${{ matrix.target }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@6d4fd22b20465ccc0f7354476588e8df7c9ca0e0 # v7.1.0
        with:
          python-version: "3.15"
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --target "$TARGET"
      - run: cargo install --locked cargo-auditable@0.7.7
      - name: Build with profile-guided optimization
        if: runner.os == 'Linux'
        run: |
          rustup component add llvm-tools
          sudo apt-get update && sudo apt-get install --yes musl-tools nghttp2-client redis-tools
          deploy/release/build --pgo "$TARGET" "target/executables/$TARGET"
      - run: deploy/release/build "$TARGET" "target/executables/$TARGET"
        if: runner.os != 'Linux'
      - name: Run the demo, which kills a leader and verifies the data
        run: |
          "target/executables/$TARGET/nomad" demo </dev/null
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: executables-${{ matrix.target }}
          path: target/executables

  package:
    name: Package
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@6d4fd22b20465ccc0f7354476588e8df7c9ca0e0 # v7.1.0
        with:
          python-version: "3.15"
      - uses: actions/setup-go@d8cbb8045d7f43706b9177cceb36c1f91a6644d5 # v7.1.0
        with:
          go-version: "1.27"
          cache: false
      - uses: actions/setup-node@820762786026740c76f36085b0efc47a31fe5020 # v7.0.0
        with:
          node-version: 26
          package-manager-cache: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          pattern: executables-*
          merge-multiple: true
          path: target/executables
      - name: Archives and Debian packages
        env:
          DEB_MAINTAINER: The NodeNomad authors <${{ github.repository_owner }}@users.noreply.github.com>
        run: |
          for folder in target/executables/*; do
            deploy/release/archive "$folder/nomad" "${folder##*/}" target/files
            [[ $folder != *-linux-* ]] || deploy/debian/build "$folder/nomad" target/files
          done
      - name: Chart
        run: deploy/release/chart "ghcr.io/${GITHUB_REPOSITORY,,}" target/files
      - name: SDKs
        run: |
          python3 -m venv target/python
          target/python/bin/pip install build
          PATH=$PWD/target/python/bin:$PATH deploy/release/sdks "$GITHUB_REPOSITORY" target/sdks
          # npm's archive is renamed, because the chart has the same name.
          version=${GITHUB_REF_NAME#v}
          cp target/sdks/python/*.whl target/files
          cp target/sdks/npm/*.tgz "target/files/nodenomad-typescript-$version.tgz"
          tar --create --gzip --file "target/files/nodenomad-go-$version.tar.gz" --directory target/sdks go
      - name: Checksums
        working-directory: target/files
        run: sha256sum nodenomad* >SHA256SUMS
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: files
          path: target/files
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: python
          path: target/sdks/python

  draft:
    name: Create the draft
    needs: [test, package]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: release
    permissions:
      contents: write # creates the release
      id-token: write # signs the attestation
      attestations: write # stores it
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: files
          path: files
      - uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
        with:
          subject-path: files/*
      - run: gh release create "$GITHUB_REF_NAME" files/* --repo "$GITHUB_REPOSITORY" --draft --verify-tag --generate-notes
        env:
          GH_TOKEN: ${{ github.token }}

  registry:
    name: Publish the image and the chart
    needs: draft
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    environment: release
    permissions:
      contents: read
      packages: write # pushes to ghcr.io
      id-token: write # signs the attestation
      attestations: write # stores it
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          pattern: executables-*-linux-musl
          merge-multiple: true
          path: target/executables
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: files
          path: target/files
      - name: Log in
        env:
          TOKEN: ${{ github.token }}
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
      # There is no tag `latest`, because an operator must choose when a database is upgraded.
      - name: Push one image for both architectures
        id: image
        run: |
          name=ghcr.io/${GITHUB_REPOSITORY,,}
          image=$name:${GITHUB_REF_NAME#v}
          for machine in x86_64 aarch64; do
            deploy/container/build "target/executables/$machine-unknown-linux-musl/nomad" "$image-$machine" \
              --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" \
              --label "org.opencontainers.image.revision=$GITHUB_SHA"
            docker push "$image-$machine"
          done
          docker buildx imagetools create --tag "$image" "$image-x86_64" "$image-aarch64"
          digest=$(docker buildx imagetools inspect "$image" --format '{{json .Manifest}}' | jq --raw-output .digest)
          printf 'name=%s\ndigest=%s\n' "$name" "$digest" >>"$GITHUB_OUTPUT"
      - uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
        with:
          subject-name: ${{ steps.image.outputs.name }}
          subject-digest: ${{ steps.image.outputs.digest }}
          push-to-registry: true
          create-storage-record: false
      - name: Push the chart
        run: helm push "target/files/nodenomad-${GITHUB_REF_NAME#v}.tgz" "oci://ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/charts"

  pypi:
    name: Publish the Python SDK
    needs: draft
    if: vars.PUBLISH_TO_PYPI == 'true'
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: release
    permissions:
      id-token: write # trusted publishing
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: python
          path: dist
      - run: pipx run twine==7.0.0 upload --non-interactive dist/*

  npm:
    name: Publish the TypeScript SDK
    needs: draft
    if: vars.PUBLISH_TO_NPM == 'true'
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: release
    permissions:
      id-token: write # trusted publishing
    steps:
      # Trusted publishing needs npm 11.5.1 or later.
      - uses: actions/setup-node@820762786026740c76f36085b0efc47a31fe5020 # v7.0.0
        with:
          node-version: 26
          package-manager-cache: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: files
          path: files
      - run: npm publish "./files/nodenomad-typescript-${GITHUB_REF_NAME#v}.tgz" --access public

  # Go fetches a module from a tag, and its path must name the repository. The tag points to a child of the released
  # commit, in which the real path replaces the placeholder.
  go:
    name: Publish the Go SDK
    needs: draft
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: release
    permissions:
      contents: write # pushes the tag
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: files
          path: target/files
      - name: Tag the module
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          tar --extract --file "target/files/nodenomad-go-${GITHUB_REF_NAME#v}.tar.gz" --directory sdk
          git add sdk/go
          git -c "user.name=$GITHUB_ACTOR" -c "user.email=$GITHUB_ACTOR_ID+$GITHUB_ACTOR@users.noreply.github.com" \
            commit --message "sdk: set the Go module's path for $GITHUB_REF_NAME"
          gh auth setup-git
          git push origin "HEAD:refs/tags/sdk/go/$GITHUB_REF_NAME"

  publish:
    name: Publish the release
    needs: [registry, pypi, npm, go]
    # PyPI and npm may have been skipped.
    if: ${{ !cancelled() && !failure() && needs.registry.result == 'success' }}
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    permissions:
      contents: write # edits the release
    steps:
      - run: gh release edit "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --draft=false
        env:
          GH_TOKEN: ${{ github.token }}
