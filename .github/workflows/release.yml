# Builds, signs and publishes the release that a tag names, and publishes the manual. docs/internals/releasing.md has the set-up.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  files:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    permissions:
      contents: write
    container:
      image: rust:1.95-bookworm
    steps:
      - name: Require the signing key
        # Without its file, `make release` would make a new key, which no installed machine trusts.
        env:
          RELEASE_KEY: ${{ secrets.RELEASE_KEY }}
        run: |
          [ -n "$RELEASE_KEY" ] || { echo "::error::The repository secret RELEASE_KEY is not set." && exit 1; }
          umask 077
          printenv RELEASE_KEY >"$RUNNER_TEMP/release.key"
          openssl pkey -noout -in "$RUNNER_TEMP/release.key"
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-go@v5
        with:
          go-version: "1.26"
          cache: false
      - name: Install the compilers for arm64 and armv7
        run: |
          apt-get update
          apt-get install -y --no-install-recommends gh qemu-user-static \
            gcc-aarch64-linux-gnu libc6-dev-arm64-cross gcc-arm-linux-gnueabihf libc6-dev-armhf-cross
          rustup target add aarch64-unknown-linux-gnu armv7-unknown-linux-gnueabihf
      - name: Build and sign
        run: |
          url="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME"
          make release ARGS="--key=$RUNNER_TEMP/release.key --output=$RUNNER_TEMP/files --url=$url"
      - name: Publish
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          cd "$RUNNER_TEMP/files"
          [ -e "k0s-$GITHUB_REF_NAME-amd64" ] || { echo "::error::The tag is not the release in upstream/versions.toml." && exit 1; }
          gh release create "$GITHUB_REF_NAME" --title "$GITHUB_REF_NAME" --notes "" k0s-* install.sh* sha256sums.txt* release.pub

  manual:
    needs: files
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: read
      pages: write
      id-token: write
    environment: github-pages
    steps:
      - uses: actions/checkout@v4
      - run: cargo install --locked mdbook
      - run: make docs K0S_CACHE_DIR="$RUNNER_TEMP"
      - uses: actions/upload-pages-artifact@v3
        with:
          path: ${{ runner.temp }}/book
      - uses: actions/deploy-pages@v4
