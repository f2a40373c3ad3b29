# shellcheck shell=bash
# Functions for the `prepare` comments of all pages. They run in the site (site.sh), and reach a machine with `at`.
#
# A file in the working directory is /run/shared/FILE on every machine. Functions that name no machine act on the current one.

export MACHINE_PATH=/run/stand-ins:/usr/local/sbin:/usr/local/bin:/run/programs:/usr/sbin:/usr/bin:/sbin:/bin
readonly PATIENCE_SECONDS=300
readonly TERMINAL_COLUMNS=100
# This flag saves a third of a controller's start on pages that need only the Kubernetes API.
export API_ALONE=--disable-components=kube-controller-manager,kube-scheduler,konnectivity-server

## Machines

current() { cat "$SITE/current"; }

# Makes a machine the current one. A machine that does not exist yet is created.
on() {
    [ -d "$SITE/machines/$1" ] || new_machine "$1"
    echo "$1" >"$SITE/current"
}

# Arguments: name, and optionally an address and further host names. The machine has k0s and kine in /usr/local/bin.
new_machine() {
    local dir=$SITE/machines/$1 address=${2:-}
    case ${address:-$1} in
        controller-?) address=192.0.2.1${1#*-} ;;
        worker-?) address=192.0.2.2${1#*-} ;;
        "$1") address=192.0.2.$((100 + $(wc -l <"$SITE/hosts"))) ;;
    esac
    mkdir -p "$dir/host/usr/local/bin" "$dir/host/etc"
    ln "$SITE/k0s" "$SITE/kine" "$dir/host/usr/local/bin"
    tr -d - </proc/sys/kernel/random/uuid >"$dir/host/etc/machine-id"
    echo "$address" >"$dir/address"
    echo "$address $1 ${*:3}" >>"$SITE/hosts"
    power_on "$1"
}

# Boots a machine, which starts its enabled services. A second argument gives the machine a new address.
power_on() {
    local dir=$SITE/machines/$1
    [ -z "${2:-}" ] || echo "$2" >"$dir/address"
    K0S_HOST_NAME=$1 K0S_HOST_BRIDGE=bridge setsid "$CHECKOUT/xtask/host.sh" "$dir" "$MANUAL/boot.sh" "$dir" "$(cat "$dir/address")" \
        </dev/null >>"$dir/boot.log" 2>&1 &
    echo $! >"$dir/pid"
    until at "$1" test -e /run/booted 2>/dev/null; do
        kill -0 $! || { cat "$dir/boot.log" && return 1; }
        sleep 0.1
    done
}

# Kills all processes of the machines. Their disks stay.
power_off() {
    local name pid
    for name; do
        [ -e "$SITE/machines/$name/pid" ] || continue
        pid=$(cat "$SITE/machines/$name/pid")
        kill "$pid"
        while kill -0 "$pid" 2>/dev/null; do sleep 0.1; done
        rm "$SITE/machines/$name/pid"
    done
}

# Destroys the machines with their disks. The next use of such a name creates an empty machine.
discard() {
    local name
    for name; do
        power_off "$name"
        mv "$SITE/machines/$name" "$(mktemp -d "$SITE/tmp/discarded-XXXX")"
    done
}

discard_all() {
    local dir
    for dir in "$SITE"/machines/*/; do [ ! -d "$dir" ] || discard "$(basename "$dir")"; done
    echo controller-1 >"$SITE/current"
    rm -f "$SITE/values"
}

# Runs shell code as root in /root of a machine. As with ssh, the further arguments are joined with spaces.
at() {
    [ -d "$SITE/machines/$1" ] || new_machine "$1"
    "$CHECKOUT/xtask/host.sh" --enter "$SITE/machines/$1" env -i -C /root PATH="$MACHINE_PATH" HOME=/root USER=root LANG=C.UTF-8 \
        SHELL=/bin/bash GOGC=400 PYTHONPATH=/run/checkout/conformance/manual bash -e -o pipefail -c "${*:2}"
}

here() { at "$(current)" "$@"; }

describe_machines() {
    local pid name
    for pid in "$SITE"/machines/*/pid; do
        [ -e "$pid" ] || continue
        name=$(basename "$(dirname "$pid")")
        echo "--- $name"
        at "$name" "timeout 10 k0s status; grep -hs ' k0s: \|^Error' /var/log/service-*.log | tail -n 8" || true
    done
}

## The reader's terminal

# Runs the command that machines.py has written.
in_terminal() {
    local script
    script=$(mktemp "$SITE/shared/.command-XXXXXX")
    {
        echo ". /run/checkout/conformance/manual/terminal.sh"
        cat "$SITE/command"
    } >"$script"
    if [ -e "$SITE/keys" ]; then mv "$SITE/keys" "$script.keys"; else touch "$script.keys"; fi
    local machine
    machine=$(current)
    rm "$SITE/command"
    at "$machine" "env --default-signal TERM=xterm NO_COLOR=1 PAGER=cat script --quiet --flush --return /dev/null --command" \
        "'stty rows 50 cols $TERMINAL_COLUMNS; exec bash /run/shared/${script##*/}'" <"$script.keys"
}

# The next command reads these lines from its terminal.
answer() { printf '%s\n' "$@" >"$SITE/keys"; }

# Interrupts the commands that run in the background on the current machine, and waits for their end.
press_ctrl_c() {
    # shellcheck disable=SC2016 # The machine's shell expands these words.
    here 'for pid in $(cat /run/terminals); do
        kill -INT -- -$pid 2>/dev/null || continue
        while kill -0 -- -$pid 2>/dev/null; do sleep 0.1; done
    done; rm /run/terminals'
}

# From now on, the example value of the page (first argument) stands for the real one, in commands, output and saved blocks.
use() {
    [ -n "$2" ] || { echo "the value for $1 is empty" && return 1; }
    printf '%s\t%s\n' "$1" "$2" >>"$SITE/values"
}

# Writes the page's next code block to a file on the current machine, or on the machines that follow the file's name.
save() {
    local file=$1 name text
    text=$(cat)
    shift
    for name in "${@:-$(current)}"; do at "$name" "mkdir -p \$(dirname $file); cat >$file" <<<"$text"; done
}

# Copies a file from the current machine to the same path on other machines.
copy() { here "tar -cP $1" >"$SITE/tmp/copy.tar" && for name in "${@:2}"; do at "$name" tar -xP <"$SITE/tmp/copy.tar"; done; }

# Repeats a command until it succeeds.
eventually() {
    local deadline=$((SECONDS + PATIENCE_SECONDS)) said
    until said=$("$@" 2>&1); do
        [ $SECONDS -lt $deadline ] || { echo "waited $PATIENCE_SECONDS seconds for: $*" && echo "$said" && return 1; }
        sleep 2
    done
}

## Certificates of other servers

# Makes a key and a certificate. The arguments are further arguments of `openssl req`.
new_certificate() { openssl req -config /dev/null -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 30 "$@" 2>/dev/null; }

# Arguments: NAME, and the server's names, such as DNS:example.com. Writes a new CA to NAME-ca.crt and NAME-ca.key, and the
# server's certificate to NAME.crt and NAME.key.
new_server_certificate() {
    new_certificate -subj "/CN=$1-ca" -addext basicConstraints=critical,CA:TRUE -keyout "$1-ca.key" -out "$1-ca.crt"
    new_certificate -subj "/CN=$1" -addext "subjectAltName=$2" -CA "$1-ca.crt" -CAkey "$1-ca.key" -keyout "$1.key" -out "$1.crt"
}

# Makes machines trust the CA certificate in the file of the first argument. Call this before k0s starts, because k0s reads the
# system's CA certificates only once.
trust() {
    local name
    for name in "${@:2}"; do at "$name" "cat /run/shared/$1 >>/etc/ssl/certs/ca-certificates.crt"; done
}

## Clusters. The further arguments of these functions are flags for `k0s install`.

wait_until_ready() {
    local name
    for name in "${@:-$(current)}"; do eventually at "$name" "k0s status | grep -x 'Ready: true'"; done
}

# Gives a machine the system images, as the installation does, and the image k0s.test/tools:1.
add_images() { at "${1:-$(current)}" 'mkdir -p /var/lib/k0s/images; ln -sf /run/programs/*-images.tar /var/lib/k0s/images'; }

start_controller() {
    on controller-1
    here k0s install controller --start "$@"
    wait_until_ready
}

start_single_node() {
    add_images controller-1
    start_controller --single "$@"
}

# Arguments: role, machine, flags.
join_as() {
    at controller-1 "k0s token create --role=$1 --wait" | at "$2" 'install -D -m 600 /dev/stdin /etc/k0s/token'
    at "$2" k0s install "$1" --token-file /etc/k0s/token --start "${@:3}"
    wait_until_ready "$2"
}

join_controller() { join_as controller "$@"; }

join_worker() { add_images "$1" && join_as worker "$@"; }

start_three_controllers() {
    start_controller "$@"
    join_controller controller-2 "$@"
    join_controller controller-3 "$@"
}
