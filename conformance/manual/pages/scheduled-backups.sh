# shellcheck shell=bash
# Functions for docs/operating/scheduled-backups.md. disaster-recovery.sh uses some of them, too.

# Serves s3://example at https://s3.example.com, with a certificate from the new CA s3-ca.crt. The server ends with the site.
start_bucket() {
    new_server_certificate s3 DNS:s3.example.com
    mkdir -p buckets/example/cluster
    echo '192.0.2.1 s3.example.com' >>"$SITE/hosts"
    setsid --fork python3 -B "$MANUAL/pages/bucket.py" s3 buckets </dev/null >"$SITE/tmp/bucket.log" 2>&1
    eventually curl -sS --cacert s3-ca.crt https://s3.example.com
}

# Makes the files of s3://example/cluster the directory /mnt/backup of a machine.
mount_bucket() { at "$1" 'mkdir -p /run/shared/buckets/example/cluster /mnt/backup; mount --bind /run/shared/buckets/example/cluster /mnt/backup'; }

# Gives a machine the files that the restore from the bucket names.
bring_bucket_files() {
    at "$1" cp /run/shared/s3-ca.crt /run/shared/backup.key .
    printf 'aws_access_key_id = EXAMPLEKEYID\naws_secret_access_key = examplesecret\n' | save s3-credentials "$1"
}

# Does the work of age-keygen, which the test machines lack: an age key is an X25519 key in the encoding Bech32.
# The private key goes to backup.key on the current machine, and the public key to /run/shared/backup.pub.
create_age_key() {
    openssl genpkey -algorithm X25519 -out x25519.pem
    openssl pkey -in x25519.pem -outform DER | tail -c 32 | bech32 age-secret-key- | tr '[:lower:]' '[:upper:]' >backup.key
    openssl pkey -in x25519.pem -outform DER -pubout | tail -c 32 | bech32 age >backup.pub
    here cp /run/shared/backup.key .
    use age1... "$(cat backup.pub)"
}

# Encodes 32 bytes from standard input as BIP 173 describes. The argument is the prefix.
bech32() {
    python3 -c '
import sys
prefix = sys.argv[1]
number = int.from_bytes(sys.stdin.buffer.read(), "big") << 4
data = [number >> shift & 31 for shift in range(255, -1, -5)]
check = 1
for value in [ord(c) >> 5 for c in prefix] + [0] + [ord(c) & 31 for c in prefix] + data + [0] * 6:
    top = check >> 25
    check = (check & 0x1FFFFFF) << 5 ^ value
    for bit, generator in enumerate([0x3B6A57B2, 0x26508E6D, 0x1EA119FA, 0x3D4233DD, 0x2A1462B3]):
        check ^= generator * (top >> bit & 1)
data += [(check ^ 1) >> shift & 31 for shift in range(25, -1, -5)]
print(prefix + "1" + "".join("qpzry9x8gf2tvdw0s3jn54khce6mua7l"[value] for value in data))
' "$1"
}

start_small_controller() { start_controller "$API_ALONE"; }

# Creates a ConfigMap with this name, and waits until the continuous backup has it.
save_a_change() {
    eventually here "k0s status | grep '^Backup reaches'"
    here k0s kubectl create configmap "$1" >/dev/null
    eventually here "k0s history list configmaps --identity backup.key | grep 'configmaps/$1'"
}

# From now on, the page's example time stands for the present moment.
note_time() { use '2026-12-31 18:08:04' "$(date '+%F %T.%N')"; }

# Starts the restored controller. It must have the change from before the noted time, but not the later change.
start_at_noted_time() {
    here k0s start
    wait_until_ready
    here k0s kubectl get configmap second
    [ -z "$(here k0s kubectl get configmap third --ignore-not-found)" ]
}
