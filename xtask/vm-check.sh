#!/bin/bash
# The life of a node, from its installation to its removal. It runs at each boot of the virtual machine of vm.sh, and nowhere else: it cuts
# the power.
set -euo pipefail
[ "$0" = /root/vm-check.sh ] || { echo "this runs only inside of vm.sh" >&2 && exit 2; }
export PATH=/usr/local/bin:/usr/sbin:/usr/bin HOME=/root
cd /root

readonly WEB='
apiVersion: v1
kind: Pod
metadata: {name: web, namespace: default, labels: {app: web}}
spec:
  terminationGracePeriodSeconds: 20
  volumes: [{name: marks, hostPath: {path: /root}}]
  containers:
  - name: web
    image: k0s.test/tools:1
    command: [httpd, -f, -p, "8080", -h, /etc]
    resources: {limits: {memory: 32Mi}}
    volumeMounts: [{name: marks, mountPath: /marks}]
    lifecycle: {preStop: {exec: {command: [touch, /marks/stopped]}}}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: default}
spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}
'
readonly OTHER_DRIVER='version = 3
[plugins."io.containerd.cri.v1.runtime".containerd.runtimes.runc.options]
SystemdCgroup = true'

step() { echo "$SECONDS s after the boot: $*"; }

eventually() {
    local deadline=$((SECONDS + 900))
    until "$@" >output 2>&1; do
        [ "$SECONDS" -lt "$deadline" ] || { echo "never succeeded: $*" && cat output && return 1; }
        sleep 10
    done
}

# Needs the API, the kubelet, DNS, services and the network of pods. kubectl comes last, because it keeps an emulated processor busy for long.
serves() {
    pgrep -x httpd && pgrep -x coredns && k0s status | grep 'probing successful: true' &&
        [ "$(k0s kubectl exec web -- timeout 20 wget -qO- http://web.default.svc.cluster.local/hostname)" = web ]
}

pid_of_k0s() { k0s status | awk '/^Process ID:/ { print $3 }'; }

# Everything that k0s could leave on the machine.
traces() {
    ls /sys/class/net
    ip rule
    ip route
    nft list ruleset | grep -iE 'kube|cni' || true
    cut -d: -f1 /etc/passwd /etc/group
    cut -d' ' -f5 /proc/self/mountinfo | grep -E '^/(var|run/(k0s|containerd|netns))' || true
    ps -eo comm | grep -E 'k0s|kube|containerd|pause|httpd|coredns' || true
    find /etc /opt /usr/libexec /usr/local /var /run /sys/fs/cgroup | grep -E 'k0s|kube|cni|container|pods' | sort
}

first_boot() {
    traces >before
    k0s sysinfo
    step "install and start"
    k0s install controller --single --storage=raft --disable-components=metrics-server
    mkdir -p /var/lib/k0s/{images,manifests/web}
    echo "$WEB" >/var/lib/k0s/manifests/web/web.yaml
    ln ./*.tar /var/lib/k0s/images
    k0s start
    eventually serves
    [ "$(cat "/proc/$(pid_of_k0s)/oom_score_adj")" = -999 ]
    grep -E '^Max open files +1048576' "/proc/$(pid_of_k0s)/limits"
    if [ -d /run/systemd/system ]; then
        [ "$(systemctl show --value -p Type k0scontroller)" = exec ]
        [ "$(systemctl show --value -p TimeoutStopUSec k0scontroller)" = 2min ]
        systemctl show --value -p RequiresMountsFor k0scontroller | grep -w /var/lib/k0s
    fi
    k0s check --timeout=20m
    local pod
    pod=$(pgrep -ox httpd)

    step "k0s is killed: it comes back, and the pod stays"
    kill -KILL "$(pid_of_k0s)"
    eventually serves
    step "k0s is stopped: only pods stay"
    k0s stop
    [ -z "$(pidof k0s kubelet containerd kube-apiserver)" ]
    [ ! -d /run/systemd/system ] || systemctl daemon-reload
    k0s start
    eventually serves
    [ "$(pgrep -ox httpd)" = "$pod" ]
    [ "$(k0s kubectl exec web -- sh -c 'cd /sys/fs/cgroup; cat memory.max 2>/dev/null || cat memory/memory.limit_in_bytes')" = $((32 << 20)) ]

    step "the power is cut right after a write"
    sync before
    k0s kubectl create configmap last
    echo b >/proc/sysrq-trigger
}

second_boot() {
    eventually serves
    k0s kubectl get configmap last
    k0s check --timeout=20m
    free -m
    step "a reboot stops the pod in order"
    [ ! -e stopped ]
    touch rebooted
    trap - EXIT
    reboot
}

third_boot() {
    [ -e stopped ]
    eventually serves
    if [ -d /run/systemd/system ]; then
        step "the kubelet follows another cgroup driver"
        echo "$OTHER_DRIVER" >/etc/k0s/containerd.d/driver.toml
        eventually test -d /sys/fs/cgroup/kubepods.slice
        eventually serves
    fi
    k0s check --timeout=20m
    rm -f /etc/k0s/containerd.d/driver.toml
    step "reset"
    k0s stop
    k0s reset
    traces | diff before -
    echo "all checks passed"
}

end() {
    if [ $? != 0 ]; then
        set +e
        echo "failed: $1"
        k0s kubectl get pods -A
        journalctl -n 100 -u k0scontroller --no-pager || tail -n 100 /var/log/k0scontroller.*
    fi
    poweroff -f
}

trap 'end "$BASH_COMMAND"' EXIT
if [ -e rebooted ]; then third_boot; elif [ -e before ]; then second_boot; else first_boot; fi
