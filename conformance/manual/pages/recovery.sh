# shellcheck shell=bash
# Functions for docs/operating/recovery.md.

# The page needs no pods, so the controllers do without these components.

# Lets machines join the current one. They start at the same time, which is faster than one after the other.
join_together() {
    local name
    for name; do
        here k0s token create --role=controller --expiry=1h --wait | at "$name" 'install -D -m 600 /dev/stdin /etc/k0s/token'
        at "$name" k0s install controller --token-file /etc/k0s/token --start "$API_ALONE"
    done
    wait_until_ready "$@"
    eventually here k0s etcd health
}

remove_setting() { here 'echo "spec: {}" >/etc/k0s/k0s.yaml'; }

# Joins the machine controller-2, which is empty again, as a witness. Then destroys the only controller.
leave_only_a_witness() {
    discard controller-3
    join_controller controller-2 --witness
    eventually at controller-1 k0s etcd health
    discard controller-1
    save /etc/k0s/k0s.yaml <force.yaml
}

# Lets two new controllers join the former witness, which is the current machine.
rebuild_from_the_witness() {
    wait_until_ready
    remove_setting
    join_together controller-1 controller-3
}

# Deletes a controller's data and its token, and waits until its service has failed to start.
lose_data() {
    at "$1" 'k0s stop; rm -r /var/lib/k0s/db /etc/k0s/token; k0s start'
    eventually at "$1" grep ^Error /var/log/service-k0scontroller.log
}

# Gives controller-N the address 192.0.2.3N while k0s runs.
change_all_addresses() {
    local n
    for n in 1 2 3; do
        at "controller-$n" "ip address flush dev eth0; ip address add 192.0.2.3$n/24 dev eth0; ip route replace default via 192.0.2.1"
    done
}

# Arguments: the name and the address of a member. All standalone members run on one machine, which has an address for each.
start_member() {
    local peers=a=http://192.0.2.41:2380,b=http://192.0.2.42:2380,c=http://192.0.2.43:2380
    at standalone "ip address add $2/24 dev eth0; setsid --fork ./etcd --name $1 --initial-cluster $peers" \
        "--listen-client-urls http://$2:2379 --advertise-client-urls http://$2:2379" \
        "--listen-peer-urls http://$2:2380 --initial-advertise-peer-urls http://$2:2380 </dev/null >>$1.log 2>&1"
}

# Starts three standalone members, and then starts the member b again at another address.
move_a_standalone_member() {
    local etcdctl=(at standalone etcdctl --endpoints)
    at standalone 'ln -s /usr/local/bin/kine etcd; echo export ETCDCTL_ENDPOINTS=192.0.2.41:2379 >.shell'
    start_member a 192.0.2.41
    start_member b 192.0.2.42
    start_member c 192.0.2.43
    eventually "${etcdctl[@]}" 192.0.2.41:2379,192.0.2.42:2379,192.0.2.43:2379 endpoint health
    use 8e9e05c52164694d "$("${etcdctl[@]}" 192.0.2.42:2379 member list | awk -F ', ' '$3 == "b" { print $1 }')"
    at standalone "pkill -f '^./etcd --name b'"
    eventually at standalone "! pgrep -f '^./etcd --name b'"
    at standalone ip address delete 192.0.2.42/24 dev eth0
    start_member b 192.0.2.52
    eventually "${etcdctl[@]}" 192.0.2.52:2379 endpoint health
}

# Raises the alarm CORRUPT for a controller through the etcd API. Its data is not really damaged.
raise_corrupt() {
    local id
    id=$(at "$1" k0s etcd status -o json | python3 -c 'import json, sys; print(int(json.load(sys.stdin)["id"], 16))')
    here curl -fsS --unix-socket /run/k0s/kine/kine.sock -d @- http://localhost/v3/maintenance/alarm \
        <<<"{\"action\": \"ACTIVATE\", \"memberID\": \"$id\", \"alarm\": \"CORRUPT\"}"
}

logs_three_controllers() { here k0s logs k0s -n 50 | grep '3 controllers are running'; }
