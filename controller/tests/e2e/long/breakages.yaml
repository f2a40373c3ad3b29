# Faults of a running cluster, most with the public bug report of k0s, k3s or RKE2 that describes the symptom.
# Scripts run in the machine's data directory. `kc` is kubectl in kube-system.
# The manual's page on `k0s check` says why `k0s status` cannot show the faults that have no `status` field.

- name: cni-plugin # k0sproject/k0s#582
  cause: mv /opt/cni/bin/bridge /opt
  repair: mv /opt/bridge /opt/cni/bin
  check: 'pod worker: .*plugin "bridge"'
  status: no pod can start.*bridge

- name: cni-configuration # rancher/rke2#3823
  cause: mv /etc/cni/net.d/*.conflist /opt
  repair: mv /opt/*.conflist /etc/cni/net.d
  check: 'pod worker: .*(no pod network|cni plugin not initialized)'
  status: no pod network

- name: addresses-used-up # k3s-io/k3s#4682
  cause: |
    cd /var/lib/cni/networks/mynet; last=$(cat last_reserved_ip.0)
    for n in $(seq 2 254); do file=${last%.*}.$n; [ -e $file ] || echo leaked >$file; done
    kc -n default run waits --image=k0s.test/tools:1 --overrides='{"spec": {"nodeName": "worker"}}' -- sleep 999
  repair: rm $(grep -l leaked /var/lib/cni/networks/mynet/*); kc -n default delete pod waits --now
  check: 'pod worker: .*no IP addresses available'
  status: no IP addresses available

- name: runtime-program
  cause: |
    printf 'version = 3\n[plugins."io.containerd.cri.v1.runtime".containerd.runtimes.runc.options]\nBinaryName = "/usr/bin/nvidia-runtime"\n' >/etc/k0s/containerd.d/gpu.toml
    for _ in $(seq 120); do k0s status | grep -q nvidia-runtime && break; sleep 1; done
  repair: rm /etc/k0s/containerd.d/gpu.toml
  check: 'worker: .*nvidia-runtime'
  status: no pod can start.*nvidia-runtime

- name: pause-image # k3s-io/k3s#1552
  cause: |
    ctr="ctr -a $PWD/run/containerd.sock -n k8s.io images"
    $ctr rm $($ctr ls | grep $($ctr ls | awk '/pause/ { print $3; exit }') | cut -d' ' -f1)
    ip route add unreachable 0.0.0.0/1; ip route add unreachable 128.0.0.0/1; ip route add 10.96.0.0/12 dev eth0
    kc -n default run waits --image=k0s.test/tools:1 --overrides='{"spec": {"nodeName": "worker"}}' -- sleep 999
  repair: for range in 0.0.0.0/1 128.0.0.0/1 10.96.0.0/12; do ip route delete $range; done; kc -n default delete pod waits --force
  restarts: true
  check: 'pod worker: .*failed to pull.*pause'
  status: failed to pull.*pause

- name: containerd-hangs # k3s-io/k3s#497
  cause: pkill -STOP -x containerd
  repair: pkill -CONT -x containerd
  check: 'worker: .*(container runtime|containerd)'
  status: 'Problem: containerd'

- name: kubelet-hangs # k3s-io/k3s#5864
  cause: pkill -STOP -x kubelet
  repair: pkill -CONT -x kubelet
  check: 'pod worker: .*kubelet'
  status: 'Problem: kubelet'

- name: disk-full # rancher/rke2#1830
  cause: mount -o remount,size=8M kubelet; ! cat /dev/zero >kubelet/full
  repair: rm kubelet/full; mount -o remount,size=20G kubelet
  check: 'disk worker: .*is full'
  status: kubelet is full

- name: forward-dropped # k3s-io/k3s#9837
  cause: nft 'add table inet office; add chain inet office forward { type filter hook forward priority 0; policy drop; }'
  repair: nft delete table inet office
  check: 'pod-to-pod controller to worker: .*no answer'
  status: office drops the forwarded packets

- name: large-packets-lost # k0sproject/k0s#2822
  cause: iptables -t raw -A PREROUTING -i eth0 -d 10.244.0.0/16 -s 10.244.0.0/16 -m length --length 1401:1500 -j DROP
  repair: iptables -t raw -F PREROUTING
  check: 'pod-to-pod .*full MTU are lost'

- name: routes-lost # k3s-io/k3s#3006
  cause: |
    # Delete the route repeatedly, as a network manager does, because kube-router adds a lost route again.
    while sleep 0.01; do ip route flush 10.244.0.0/24; done >/dev/null 2>&1 &
    echo $! >/run/manager
  repair: kill $(cat /run/manager)
  check: 'pod-to-pod worker to controller'
  status: CoreDNS on controller does not answer

- name: pods-filtered-between-nodes # k0sproject/k0s#3024, rancher/rke2#8627
  cause: iptables -t raw -A PREROUTING -i eth0 -s 10.244.0.0/16 -j DROP
  repair: iptables -t raw -F PREROUTING
  check: 'pod-to-pod worker to controller'
  status: CoreDNS on controller does not answer

- name: tunnel-port # k0sproject/k0s#4886
  on_controller: true
  cause: iptables -I INPUT -p tcp --dport 8132 -j REJECT --reject-with tcp-reset; iptables -t raw -A PREROUTING -p tcp --syn --dport 8132 -j DROP; pkill konnectivity-se
  repair: iptables -D INPUT -p tcp --dport 8132 -j REJECT --reject-with tcp-reset; iptables -t raw -F PREROUTING
  check: 'logs controller to worker: .*No agent available'
  status: 'Problem: tunnels'

- name: kubelet-port # k0sproject/k0s#5852
  cause: nft 'add table inet office; add chain inet office input { type filter hook input priority 0; }; add rule inet office input tcp dport 10250 reject with tcp reset'
  repair: nft delete table inet office
  check: 'logs controller to worker: .*10250'
  status: office drops connections to port 10250

- name: api-port # k0sproject/k0s#433
  cause: iptables -I OUTPUT -p tcp --dport 6443 -j REJECT --reject-with tcp-reset
  repair: iptables -D OUTPUT -p tcp --dport 6443 -j REJECT --reject-with tcp-reset
  check: 'pod worker: .*kubelet'
  status: the Kubernetes API is unreachable

- name: kube-proxy-hangs # rancher/rke2#4864
  cause: pkill -STOP -x kube-proxy
  repair: pkill -CONT -x kube-proxy
  check: 'service worker: .*the new service'

- name: range-in-use # k3s-io/k3s#4627
  cause: ip link add vpn type bridge; ip link set vpn up; ip route add 10.244.0.0/25 dev vpn; ip route add 10.244.0.128/25 dev vpn
  repair: ip link delete vpn
  check: 'pod-to-pod worker to controller'
  status: '10\.244\.0\.(0|128)/25'

- name: coredns-exits # k0sproject/k0s#469
  cause: kc get configmap coredns -o yaml | sed 's/^\( *\)loop$/\1unknown/' | kc replace -f -; kc delete pods -l k8s-app=kube-dns
  repair: kc get configmap coredns -o yaml | sed 's/^\( *\)unknown$/\1loop/' | kc replace -f -; kc delete pods -l k8s-app=kube-dns
  check: 'dns worker: .*no pod of CoreDNS'
  status: coredns.* keeps exiting

- name: coredns-pending # k0sproject/k0s#5140
  cause: kc taint nodes --all dedicated:NoSchedule; kc delete pods -l k8s-app=kube-dns
  repair: kc taint nodes --all dedicated-
  check: 'dns worker: .*no pod of CoreDNS'
  status: no pod of CoreDNS is ready

- name: policy-blocks-dns # k3s-io/k3s#3361
  cause: |
    echo '--- {apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: deny}, spec: {podSelector: {matchLabels: {k8s-app: kube-dns}}}}' | sed 's/ /\n/' | kc create -f -
  repair: kc delete networkpolicy deny
  check: 'dns worker: the pod of CoreDNS on'
  status: CoreDNS.* does not answer this node

- name: metrics-server # k3s-io/k3s#5077
  cause: kc set image $(kc get pods -l k8s-app=metrics-server -o name) '*=No Image'; kc wait --for=condition=Ready=False pods -l k8s-app=metrics-server --timeout=4m
  repair: kc delete pods -l k8s-app=metrics-server
  check: 'metrics : metrics-server does not answer'
  status: 'system pods: .*metrics-server'

- name: webhook # k3s-io/k3s#6815
  cause: |
    kc create -f - <<END
    apiVersion: admissionregistration.k8s.io/v1
    kind: ValidatingWebhookConfiguration
    metadata: {name: gone}
    webhooks:
    - name: gone.example.com
      clientConfig: {service: {namespace: default, name: gone}}
      rules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
      namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: default}}
      admissionReviewVersions: [v1]
      sideEffects: None
    END
  repair: kc delete validatingwebhookconfiguration gone
  check: 'admission : .*gone\.example\.com'

- name: datastore-alarm # k3s-io/k3s#4787
  on_controller: true
  cause: |
    ask="curl -sf --noproxy localhost --unix-socket run/kine/kine.sock http://localhost/v3/maintenance"
    member=$($ask/status -d {} | grep -o '"member_id":"[0-9]*"' | cut -d: -f2)
    $ask/alarm -d "{\"action\": \"ACTIVATE\", \"alarm\": \"NOSPACE\", \"memberID\": $member}"
  repair: k0s etcd alarm disarm
  check: 'write : .*space exceeded'
  status: NOSPACE

- name: scheduler-hangs
  on_controller: true
  cause: pkill -STOP -x kube-scheduler
  repair: pkill -CONT -x kube-scheduler
  check: kube-scheduler has not scheduled
  status: 'Problem: kube-scheduler'

- name: controller-manager-hangs
  on_controller: true
  cause: pkill -STOP -x kube-controller
  repair: pkill -CONT -x kube-controller
  check: kube-controller-manager has not created endpoints for a new service
  status: 'Problem: kube-controller-manager'

- name: read-only-logs # kubernetes/kubernetes#99126
  cause: |
    mount --bind /var/log/pods /var/log/pods; mount -o remount,bind,ro /var/log/pods
    kc -n default run waits --image=k0s.test/tools:1 --overrides='{"spec": {"nodeName": "worker"}}' -- sleep 999
  repair: mount -o remount,bind,rw /var/log/pods; kc -n default delete pod waits --now
  check: 'pod worker: .*read-only file system'
  status: not ready.*read-only file system

- name: coredns-is-stale # k3s-io/k3s#3767
  on_controller: true
  cause: |
    for pod in $(kc get pods -l k8s-app=kube-dns -o jsonpath='{.items[*].status.podIP}'); do iptables -t mangle -A POSTROUTING -d $pod -p tcp --sport 6443 -j DROP; done
  repair: iptables -t mangle -F POSTROUTING; kc delete pods -l k8s-app=kube-dns
  check: 'dns worker: the pod of CoreDNS on controller'
