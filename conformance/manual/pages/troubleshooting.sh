# shellcheck shell=bash
# Functions for docs/operating/troubleshooting.md.

# Installs a single node, and lets another process take its API port. Then starts the service as a boot would, and waits until
# k0s has exited because of the port.
start_with_port_in_use() {
    add_images
    here k0s install controller --single >/dev/null
    here 'setsid --fork python3 -m http.server --directory /srv 6443 </dev/null >/dev/null 2>&1'
    eventually here curl -fsS http://localhost:6443
    here systemctl start k0scontroller
    eventually here "k0s logs k0s | grep 'is in use by'"
}

# Stops the process on the API port. The service manager then starts k0s again.
free_port() {
    here "kill \$(k0s logs k0s | sed -n 's/.*is in use by python3 (pid \([0-9]*\)).*/\1/p' | tail -n 1)"
    wait_until_ready
}

# Kills kube-scheduler once, and waits until k0s has restarted it.
crash_scheduler() {
    local pid
    pid=$(here pidof kube-scheduler)
    here kill -KILL "$pid"
    eventually here "pidof kube-scheduler | grep -vx $pid"
    wait_until_ready
}

# Creates the pod `web` with an image that does not exist, and waits until the kubelet has failed to pull the image.
run_pod_without_image() {
    here k0s kubectl run web --image=example.com/web:1
    eventually here "k0s kubectl get events | grep 'Error: ImagePullBackOff'"
}
