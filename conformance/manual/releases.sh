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

# Starts https://example.com in the site, with a certificate from a new CA. The server ends with the site.
serve_releases() {
    local new=(openssl req -config /dev/null -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc)
    "${new[@]}" -subj /CN=releases -addext basicConstraints=critical,CA:TRUE -keyout releases-ca.key -out releases-ca.crt 2>/dev/null
    "${new[@]}" -subj /CN=example.com -addext subjectAltName=DNS:example.com -CA releases-ca.crt -CAkey releases-ca.key \
        -keyout releases.key -out releases.crt 2>/dev/null
    setsid --fork python3 - >"$SITE/tmp/releases.log" 2>&1 <<'END'
import functools, http.server, ssl

handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory="www")
server = http.server.ThreadingHTTPServer(("192.0.2.1", 443), handler)
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("releases.crt", "releases.key")
server.socket = tls.wrap_socket(server.socket, server_side=True)
server.serve_forever()
END
    eventually curl -fsS --cacert releases-ca.crt https://example.com/k0s/stable/index.yaml
}

# Makes the machines trust the web server. Call this before k0s starts, because k0s reads the CA certificates only once.
trust_release_server() {
    local name
    for name; do at "$name" 'cat /run/shared/releases-ca.crt >>/etc/ssl/certs/ca-certificates.crt'; done
}
