# shellcheck shell=bash
# Functions that give the pages about upgrades a newer release, and a web server for it.
#
# The pages upgrade between the two example releases below. In a test, these stand for the tested binary and for a copy of it
# whose release number is higher by one.

readonly EXAMPLE_RELEASE=v1.37.3+k0s.102
readonly EXAMPLE_NEXT_RELEASE=v1.37.4+k0s.103
# This directory is https://example.com/k0s.
readonly PUBLISHED=$SITE/shared/www/k0s

next_release() {
    local own
    own=$("$SITE/k0s" version)
    echo "${own%.*}.$((${own##*.} + 1))"
}

next_binary() { echo "k0s-$(next_release)-amd64"; }

# Writes the next release's binary, checksum and channel file, as `make release` does, and starts the web server.
publish_next_release() {
    local own next binary checksum
    own=$("$SITE/k0s" version)
    next=$(next_release)
    binary=$(next_binary)
    mkdir -p "$PUBLISHED/stable"
    # Both names have the same length, so nothing else in the binary moves.
    python3 -c 'import sys; sys.stdout.buffer.write(sys.stdin.buffer.read().replace(*map(str.encode, sys.argv[1:])))' \
        "$own" "$next" <"$SITE/k0s" >"$PUBLISHED/$binary"
    chmod +x "$PUBLISHED/$binary"
    checksum=$(sha256sum <"$PUBLISHED/$binary" | cut -d' ' -f1)
    echo "$checksum  $binary" >"$PUBLISHED/$binary.sha256"
    cat >"$PUBLISHED/stable/index.yaml" <<END
version: $next
downloadURLs:
  - {os: linux, arch: amd64, k0s: ../$binary, k0sSha256: "$checksum"}
END
    use "$EXAMPLE_NEXT_RELEASE" "$next"
    use "$EXAMPLE_RELEASE" "$own"
    serve_releases
}

# Starts https://example.com in the site, with a certificate from the new CA releases-ca.crt. The server ends with the site.
serve_releases() {
    new_server_certificate releases DNS:example.com
    setsid --fork python3 -B "$MANUAL/https.py" releases www </dev/null >"$SITE/tmp/releases.log" 2>&1
    eventually curl -fsS --cacert releases-ca.crt https://example.com/k0s/stable/index.yaml
}
