# shellcheck shell=bash
# Functions for docs/operating/install.md.

# Prints the end of the name of a release file, such as v1.37.3+k0s.102-amd64.
suffix() { echo "$("$SITE/k0s" version)-$(dpkg --print-architecture)"; }

# Writes signed release files with the test build to the directory k0s, and serves them at https://example.com/k0s.
publish_release() {
    local script
    mkdir k0s
    openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out release.key
    script=$(sed "s/@RELEASE@/$("$SITE/k0s" version)/; s/@ADDRESS@//" "$CHECKOUT/xtask/install.sh")
    echo "${script/@KEY@/$(openssl pkey -pubout -in release.key)}" >k0s/install.sh
    ln "$SITE/k0s" "k0s/k0s-$(suffix)"
    ln "$SITE/programs/k0s-images.tar" "k0s/k0s-airgap-bundle-$(suffix)"
    sign "k0s/k0s-$(suffix)"
    sign "k0s/k0s-airgap-bundle-$(suffix)"
    write_image
    serve
}

sign() {
    sha256sum "$1" >"$1.sha256"
    openssl dgst -sha256 -sign release.key "$1" | base64 >"$1.sig"
}

# Writes an image with one empty layer to the directory v2, under the paths at which a registry would serve it.
write_image() {
    local layer config
    mkdir -p v2/blobs
    layer=$(head -c 1024 /dev/zero | add_blob layer.v1.tar)
    config=$(printf '{"os": "linux", "architecture": "%s", "rootfs": {"type": "layers", "diff_ids": ["%s"]}}' \
        "$(dpkg --print-architecture)" "$(basename v2/blobs/*)" | add_blob config.v1+json)
    printf '{"schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json", "config": %s, "layers": [%s]}' \
        "$config" "$layer" >v2/manifest
}

# Stores the standard input as a blob, and prints the blob's descriptor. The argument is the end of its media type.
add_blob() {
    local digest
    cat >blob
    digest=sha256:$(sha256sum blob | cut -d' ' -f1)
    printf '{"mediaType": "application/vnd.oci.image.%s", "digest": "%s", "size": %s}' "$1" "$digest" "$(wc -c <blob)"
    mv blob "v2/blobs/$digest"
}

# Starts an HTTPS server in the site. It serves the release files, and stands in for two registries that have the image of
# write_image under every name.
serve() {
    echo '192.0.2.1 registry.example.com quay.io' >>"$SITE/hosts"
    new_server_certificate server DNS:example.com,DNS:registry.example.com,DNS:quay.io
    cat >server.py <<'END'
import http.server, re
from https import serve

class Handler(http.server.SimpleHTTPRequestHandler):
    def translate_path(self, path):
        path = re.sub(r"^/v2/.*/manifests/.*", "/v2/manifest", path)
        return super().translate_path(re.sub(r"^/v2/.*/blobs/", "/v2/blobs/", path))

    def guess_type(self, path):
        return "application/vnd.oci.image.manifest.v1+json" if path.endswith("/manifest") else "application/octet-stream"

serve("server", Handler)
END
    setsid --fork python3 -B server.py >server.log 2>&1 </dev/null
    eventually curl -fsS --cacert server-ca.crt https://example.com/k0s/install.sh
}

# Makes a machine the current one. It has no k0s, and trusts the site's HTTPS server.
without_k0s() {
    on "$1"
    here rm /usr/local/bin/k0s
    trust server-ca.crt "$1"
}

# `k0s fetch` needs a published binary that contains programs, but the test build contains none. This replaces the published binary
# with a small file in the format of docs/internals/formats/payload.md. Its only program is a script that prints the version.
publish_binary_with_programs() {
    local file
    file=k0s/k0s-$(suffix)
    rm "$file"
    python3 - "$("$SITE/k0s" version)" >"$file" <<'END'
import hashlib, json, struct, sys

program = f"#!/bin/sh\necho {sys.argv[1]}\n".encode()
# A zstd frame with one uncompressed block.
frame = b"\x28\xb5\x2f\xfd\x20" + bytes([len(program)]) + (len(program) << 3 | 1).to_bytes(3, "little") + program
entry = dict(name="k0s", links=[], offset=0, length=len(frame), size=len(program), sha256=hashlib.sha256(program).hexdigest())
index = json.dumps({"files": [entry]}).encode()
sys.stdout.buffer.write(frame + index + hashlib.sha256(index).digest() + struct.pack("<3Q", len(frame), len(index), 1) + b"k0s-data")
END
    sign "$file"
}
