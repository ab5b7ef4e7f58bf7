name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions: {}

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

defaults:
  run:
    shell: bash

env:
  RUSTUP_TOOLCHAIN: "1.100"

jobs:
  linux:
    name: All tests on Linux
    runs-on: ubuntu-24.04
    timeout-minutes: 120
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
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - run: .ci/run

  all:
    name: .ci/all ${{ matrix.steps }}
    strategy:
      fail-fast: false
      matrix:
        steps:
          - slow
          - release documentation http tables console redis-8 graph-files discovery
          - sdks-scenarios sdks-contention sdks-maintenance sdks-examples sdks-released sdks-round-trips
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          fetch-depth: 0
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
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: xargs .ci/all <<<"$STEPS"
        env:
          STEPS: ${{ matrix.steps }}

  macos:
    name: Unit tests on macOS
    runs-on: macos-15
    timeout-minutes: 90
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: cargo build --locked
      - run: cargo test --locked --no-run
      - run: cargo test --locked --lib

  static:
    name: Static executable
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --target x86_64-unknown-linux-musl
      - run: sudo apt-get update && sudo apt-get install --yes musl-tools
      - run: deploy/release/build x86_64-unknown-linux-musl target/static
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: static
          path: target/static
          retention-days: 3

  artifacts:
    name: .ci/${{ matrix.script }}
    needs: static
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    permissions:
      contents: read
    strategy:
      fail-fast: false
      matrix:
        script: [packages, monitoring, repairs]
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
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: static
          path: target/static
      - run: chmod +x target/static/nomad
      - run: sudo env "PATH=$PATH" NOMAD=target/static/nomad ".ci/$SCRIPT"
        env:
          SCRIPT: ${{ matrix.script }}

  # The scripts above need no systemd, Docker or kubelet. This job uses the real ones, on a disposable machine.
  install:
    name: systemd, Docker and Kubernetes
    needs: static
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@6d4fd22b20465ccc0f7354476588e8df7c9ca0e0 # v7.1.0
        with:
          python-version: "3.15"
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: static
          path: target/static
      - name: Install the Debian package and restart its service
        run: |
          sudo apt-get install --yes "$(deploy/debian/build target/static/nomad target/deb)"
          echo 'bootstrap = true' | sudo tee --append /etc/nodenomad/nomad.toml
          admin() { sudo -u nodenomad nomad --context /var/lib/nodenomad/admin.toml "$@"; }
          sudo systemctl enable --now nodenomad
          admin kv put /greeting hello
          sudo systemctl restart nodenomad
          test "$(admin kv get /greeting)" = hello
          sudo apt-get purge --yes nodenomad
          sudo test -e /var/lib/nodenomad/member.json
      - name: Build the image
        run: deploy/container/build target/static/nomad nodenomad:ci
      - name: Write and read through Compose
        working-directory: deploy/compose
        run: |
          NODENOMAD_IMAGE=nodenomad:ci ./setup
          app() { curl --fail-with-body --cacert secrets/ca.pem -H "Authorization: Bearer $(cat secrets/app.token)" "$@"; }
          app -X PUT 'https://localhost:7301/v1/kv?key=/greeting' --data-binary hello
          test "$(app 'https://localhost:7303/v1/kv?key=/greeting')" = hello
          docker compose --profile monitoring up --wait
          for url in localhost:9090/-/ready localhost:9093/-/ready localhost:3000/api/search; do
            curl --fail --retry 30 --retry-delay 2 --retry-all-errors "$url"
          done
          docker compose --profile monitoring down --volumes
      - name: Install the chart and restart its pods
        run: |
          kind create cluster --wait 5m
          kind load docker-image nodenomad:ci
          helm install nodenomad deploy/helm/nodenomad --wait --timeout 5m \
            --set image.repository=nodenomad,image.tag=ci,cpu=100m
          admin() { kubectl exec nodenomad-0 -- /nomad --context /data/admin.toml "$@"; }
          admin kv put /greeting hello
          kubectl rollout restart statefulset nodenomad
          kubectl rollout status statefulset nodenomad --timeout 5m
          test "$(admin kv get /greeting)" = hello
      - name: Test the chart and the Compose file
        run: |
          chmod +x target/static/nomad
          sudo env "PATH=$PATH" NOMAD=target/static/nomad .ci/kubernetes --image=nodenomad:ci \
            --docker-host=unix:///var/run/docker.sock "--kubeconfig=$HOME/.kube/config" --busybox-image=busybox:1.37
      - name: Show the logs
        if: failure()
        run: |
          sudo journalctl --unit nodenomad --no-pager
          docker compose --project-directory deploy/compose --profile monitoring logs || true
          kubectl logs --selector app.kubernetes.io/instance=nodenomad --prefix --tail 200 || true
