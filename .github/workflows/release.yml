# Builds the files and the container image of a release for amd64 and arm64 when a tag such as v0.1.0 is pushed. The
# image is pushed if the repository variable IMAGE is set (registry/owner/name). The secrets IMAGE_USER and
# IMAGE_PASSWORD are used to log in. `workflow_dispatch` builds everything and publishes nothing.
name: release
on:
  push:
    tags: ["v*"]
  workflow_dispatch:
permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        include:
          - {arch: amd64, runner: ubuntu-24.04}
          - {arch: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    # This is the oldest supported Debian release. The program needs a C library at least as new as the one used here.
    container: rust:1.95-bookworm
    env:
      MERIDIAN_CACHE: /tmp/meridian
    steps:
      - uses: actions/checkout@v4
      - name: Check that the tag is the version
        if: github.ref_type == 'tag'
        run: grep -qx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: git config --global --add safe.directory "$PWD"
      - run: make dist DIR="$PWD/dist"
      - run: mv dist/SHA256SUMS "dist/SHA256SUMS.${{ matrix.arch }}"
      - uses: actions/upload-artifact@v4
        with:
          name: dist-${{ matrix.arch }}
          path: dist
          if-no-files-found: error

  # Installs the packages on machines with systemd, as a user would.
  try:
    needs: build
    strategy:
      matrix:
        include:
          - {arch: amd64, runner: ubuntu-24.04}
          - {arch: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: dist-${{ matrix.arch }}
      - name: Install it and store an object over TLS
        run: |
          sudo apt-get install -y ./meridian_*.deb
          sudo meridian init --dir /etc/meridian --datacenters 1 --tls
          sudo systemctl start meridian
          timeout 120 sh -c 'until sudo meridian ready; do sleep 1; done'
          sudo meridian user create ann --access-key ANNEXAMPLEKEY --secret-key ann-example-secret
          sudo install -m 0644 /etc/meridian/ca/ca.pem ca.pem
          s3() {
            curl -fsS --cacert ca.pem --aws-sigv4 aws:amz:dc-a:s3 -u ANNEXAMPLEKEY:ann-example-secret \
              -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "$@"
          }
          s3 -X PUT https://localhost:9000/photos
          s3 -T ca.pem https://localhost:9000/photos/ca.pem
          sudo systemctl restart meridian
          timeout 120 sh -c 'until sudo meridian ready; do sleep 1; done'
          s3 https://localhost:9000/photos/ca.pem | cmp - ca.pem

  image:
    needs: try
    if: github.ref_type == 'tag' && vars.IMAGE != ''
    strategy:
      matrix:
        include:
          - {arch: amd64, runner: ubuntu-24.04}
          - {arch: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    env:
      IMAGE: ${{ vars.IMAGE }}
      MERIDIAN_IMAGE: ${{ vars.IMAGE }}:${{ github.ref_name }}-${{ matrix.arch }}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          name: dist-${{ matrix.arch }}
          path: dist
      - name: Build the image from the binary of the packages, and push it
        env:
          IMAGE_USER: ${{ secrets.IMAGE_USER }}
          IMAGE_PASSWORD: ${{ secrets.IMAGE_PASSWORD }}
        run: |
          tar -xzf dist/*.tar.gz
          bash compose/image.sh meridian-*/meridian
          docker login -u "$IMAGE_USER" --password-stdin "${IMAGE%%/*}" <<<"$IMAGE_PASSWORD"
          docker push "$MERIDIAN_IMAGE"

  publish:
    needs: [try, image]
    if: always() && github.ref_type == 'tag' && needs.try.result == 'success' && needs.image.result != 'failure'
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    env:
      IMAGE: ${{ vars.IMAGE }}
      TAG: ${{ github.ref_name }}
    steps:
      - uses: actions/download-artifact@v4
        with:
          pattern: dist-*
          merge-multiple: true
          path: dist
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          cd dist
          cat SHA256SUMS.* > SHA256SUMS
          rm SHA256SUMS.*
          sha256sum -c SHA256SUMS
          gh release create "$TAG" --repo "$GITHUB_REPOSITORY" --verify-tag --generate-notes ./*
      - name: Join the images of both processors
        if: needs.image.result == 'success'
        env:
          IMAGE_USER: ${{ secrets.IMAGE_USER }}
          IMAGE_PASSWORD: ${{ secrets.IMAGE_PASSWORD }}
        run: |
          docker login -u "$IMAGE_USER" --password-stdin "${IMAGE%%/*}" <<<"$IMAGE_PASSWORD"
          docker buildx imagetools create -t "$IMAGE:$TAG" "$IMAGE:$TAG-amd64" "$IMAGE:$TAG-arm64"
