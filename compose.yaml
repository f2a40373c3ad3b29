# A cluster of one controller and two workers. docs/operating/containers.md has the steps.

x-worker: &worker
  image: ${K0S_IMAGE:-localhost/k0s:latest}
  command:
    - sh
    - -c
    - until [ -s /join/token ]; do sleep 1; done; exec k0s worker --token-file /join/token
  privileged: true
  restart: unless-stopped
  stop_grace_period: 30s
  depends_on: [controller]

services:
  controller:
    image: ${K0S_IMAGE:-localhost/k0s:latest}
    hostname: controller
    # Every start writes a new token. A worker needs it only to join.
    command:
      - sh
      - -c
      - |
        rm -f /join/token
        (
          umask 077
          until k0s token create --role=worker --expiry=1h >/join/new 2>/dev/null; do sleep 1; done
          mv /join/new /join/token
        ) &
        exec k0s controller
    environment:
      # The workers find the controller by its name, even after it gets a new address.
      K0S_CONFIG: |
        apiVersion: k0s.k0sproject.io/v1beta1
        kind: ClusterConfig
        spec:
          api:
            externalAddress: controller
          network:
            kuberouter:
              # A restarted container gets a new address, which kube-router would notice only after five minutes.
              extraArgs: {routes-sync-period: 15s}
    ports:
      - 127.0.0.1:6443:6443
    restart: unless-stopped
    stop_grace_period: 30s
    volumes:
      - controller:/var/lib/k0s
      - join:/join

  worker-1:
    <<: *worker
    hostname: worker-1
    volumes:
      - worker-1:/var/lib/k0s
      - join:/join:ro

  worker-2:
    <<: *worker
    hostname: worker-2
    volumes:
      - worker-2:/var/lib/k0s
      - join:/join:ro

volumes:
  controller:
  worker-1:
  worker-2:
  join:
