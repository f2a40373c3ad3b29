//! Fields of a KubeletConfiguration, the content of a worker profile.
//!
//! The kubelet does not start with a value of the wrong type, so `worker_profiles` refuses such a value. Fields that are not in
//! the table cause only a warning, because the kubelet ignores them, and other Kubernetes releases have other fields.

use serde_json::{Map, Value};

use super::duration::GoDuration;
use super::problem::{FieldPath, Report, rendered};

/// A type of value, the function that recognises it, and the fields of that type (k8s.io/kubelet/config/v1beta1/types.go).
type Kind = (&'static str, fn(&Value) -> bool, &'static str);

const KINDS: [Kind; 11] = [
    (
        "true or false",
        Value::is_boolean,
        "cgroupsPerQOS cpuCFSQuota enableContentionProfiling enableControllerAttachDetach \
         enableDebugFlagsHandler enableDebuggingHandlers enableProfilingHandler enableServer \
         enableSystemLogHandler enableSystemLogQuery failCgroupV1 failSwapOn kernelMemcgNotification \
         localStorageCapacityIsolation makeIPTablesUtilChains mergeDefaultEvictionSettings \
         protectKernelDefaults registerNode rotateCertificates runOnce seccompDefault serializeImagePulls \
         serverTLSBootstrap singleProcessOOMKill",
    ),
    (
        "a whole number",
        Value::is_i64,
        "containerLogMaxFiles containerLogMaxWorkers eventBurst eventRecordQPS evictionMaxPodGracePeriod \
         healthzPort imageGCHighThresholdPercent imageGCLowThresholdPercent iptablesDropBit \
         iptablesMasqueradeBit kubeAPIBurst kubeAPIQPS maxOpenFiles maxParallelImagePulls maxPods \
         nodeLeaseDurationSeconds nodeStatusMaxImages oomScoreAdj podPidsLimit podsPerCore port readOnlyPort \
         registryBurst registryPullQPS",
    ),
    ("a number", Value::is_number, "memoryThrottlingFactor"),
    (
        "a string",
        Value::is_string,
        "address apiVersion cgroupDriver cgroupRoot clusterDomain configMapAndSecretChangeDetectionStrategy \
         containerLogMaxSize containerRuntimeEndpoint contentType cpuManagerPolicy hairpinMode \
         healthzBindAddress imagePullCredentialsVerificationPolicy imageServiceEndpoint kind kubeletCgroups \
         kubeReservedCgroup memoryManagerPolicy memoryReservationPolicy podCIDR podLogsDir providerID \
         reservedSystemCPUs resolvConf showHiddenMetricsForVersion staticPodPath staticPodURL systemCgroups \
         systemReservedCgroup tlsCertFile tlsMinVersion tlsPrivateKeyFile topologyManagerPolicy \
         topologyManagerScope volumePluginDir",
    ),
    (
        "a duration such as 1h30m or 90s",
        is_duration,
        "containerLogMonitorInterval cpuCFSQuotaPeriod cpuManagerReconcilePeriod \
         evictionPressureTransitionPeriod fileCheckFrequency httpCheckFrequency imageMaximumGCAge \
         imageMinimumGCAge nodeStatusReportFrequency nodeStatusUpdateFrequency runtimeRequestTimeout \
         shutdownGracePeriod shutdownGracePeriodCriticalPods streamingConnectionIdleTimeout syncFrequency \
         volumeStatsAggPeriod",
    ),
    ("a list of whole numbers", |value| is_list(value, Value::is_i64), "tlsCurvePreferences"),
    (
        "a list of strings",
        |value| is_list(value, Value::is_string),
        "allowedUnsafeSysctls clusterDNS enforceNodeAllocatable preloadedImagesVerificationAllowlist \
         tlsCipherSuites",
    ),
    (
        "a list of mappings",
        |value| is_list(value, Value::is_object),
        "registerWithTaints reservedMemory shutdownGracePeriodByPodPriority",
    ),
    ("a mapping with values true or false", |value| is_mapping(value, Value::is_boolean), "featureGates"),
    (
        "a mapping with strings as values",
        |value| is_mapping(value, Value::is_string),
        "cpuManagerPolicyOptions defaultPodSysctls evictionHard evictionMinimumReclaim evictionSoft \
         evictionSoftGracePeriod kubeReserved qosReserved systemReserved topologyManagerPolicyOptions",
    ),
    (
        "a mapping",
        Value::is_object,
        "authentication authorization crashLoopBackOff logging memorySwap staticPodURLHeader tracing \
         userNamespaces",
    ),
];

pub fn check(fields: &Map<String, Value>, at: &FieldPath, report: &mut Report) {
    // A null value means that the field is not set.
    for (name, value) in fields.iter().filter(|(_, value)| !value.is_null()) {
        let has_name = |(_, _, names): &&Kind| names.split(' ').any(|known| known == name);
        match KINDS.iter().find(has_name) {
            Some((_, is_right, _)) if is_right(value) => {}
            Some((kind, ..)) => report.invalid(&at.child(name), rendered(value), format!("must be {kind}")),
            None => report.warn_of(
                &at.child(name),
                format!("{}: the kubelet does not know this field", at.child(name)),
            ),
        }
    }
}

fn is_duration(value: &Value) -> bool {
    value.as_str().is_some_and(|text| text.parse::<GoDuration>().is_ok())
}

fn is_list(value: &Value, is_right: fn(&Value) -> bool) -> bool {
    value.as_array().is_some_and(|values| values.iter().all(is_right))
}

fn is_mapping(value: &Value, is_right: fn(&Value) -> bool) -> bool {
    value.as_object().is_some_and(|values| values.values().all(is_right))
}
