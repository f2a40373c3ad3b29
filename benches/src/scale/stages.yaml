# The part of a kubelet that kwok plays: a node becomes ready, a scheduled pod runs, a deleted pod goes away.
apiVersion: kwok.x-k8s.io/v1alpha1
kind: Stage
metadata: {name: start-node}
spec:
  resourceRef: {apiGroup: v1, kind: Node}
  selector:
    matchExpressions:
      - jq: {key: .status.nodeInfo.kubeletVersion, operator: NotIn, values: [simulated]}
  steps:
    - patch:
        subresource: status
        root: status
        type: strategic
        template: |
          nodeInfo: {kubeletVersion: simulated, operatingSystem: linux}
          conditions:
            - {type: Ready, status: "True", reason: Simulated, lastHeartbeatTime: "{{ Now }}", lastTransitionTime: "{{ Now }}"}
---
apiVersion: kwok.x-k8s.io/v1alpha1
kind: Stage
metadata: {name: start-pod}
spec:
  resourceRef: {apiGroup: v1, kind: Pod}
  selector:
    matchExpressions:
      - jq: {key: .status.phase, operator: In, values: [Pending]}
      - jq: {key: .metadata.deletionTimestamp, operator: DoesNotExist}
  steps:
    - patch:
        subresource: status
        root: status
        type: strategic
        template: |
          phase: Running
          startTime: "{{ Now }}"
          conditions:
            - {type: Ready, status: "True", lastTransitionTime: "{{ Now }}"}
            - {type: ContainersReady, status: "True", lastTransitionTime: "{{ Now }}"}
          containerStatuses:
            - {name: main, image: "{{ (index .spec.containers 0).image }}", ready: true, state: {running: {startedAt: "{{ Now }}"}}}
    - event: {type: Normal, reason: Started, message: The simulated container started}
---
apiVersion: kwok.x-k8s.io/v1alpha1
kind: Stage
metadata: {name: stop-pod}
spec:
  resourceRef: {apiGroup: v1, kind: Pod}
  selector:
    matchExpressions:
      - jq: {key: .metadata.deletionTimestamp, operator: Exists}
  steps:
    - event: {type: Normal, reason: Killing, message: The simulated container stopped}
    - delete: true
