//! Finds failed requests of all clients in kube-apiserver's metrics, because controllers, the scheduler and kwok retry silently.
//!
//! A request has failed if kube-apiserver replied with a status of 500 or above, if its own call to the datastore failed, or if its
//! cache differed from the datastore. Statuses such as 404, 409 and 429 are part of how controllers work.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Context, Result, ensure};

use super::api::Api;

const API_REQUESTS: &str = "apiserver_request_total{";
const DATASTORE_REQUESTS: &str = "etcd_requests_total{";
const DATASTORE_ERRORS: &str = "etcd_request_errors_total{";
/// kube-apiserver compares its cache with a list from the datastore at the cache's revision. If that revision is compacted, the
/// list fails. This happens with etcd too.
const COMPARISONS: &str = "apiserver_storage_consistency_checks_total{";
/// Metric labels that identify the requests of `events::Pager`. The pager judges its own errors, because a continue token is
/// allowed to expire.
const PAGES: [&str; 2] = ["operation=\"list\"", "resource=\"events\""];

/// Maps each time series of a counter (its name and labels) to its value.
pub struct Requests(BTreeMap<String, u64>);

impl Requests {
    pub async fn read(api: &Api) -> Result<Self> {
        Self::parse(&String::from_utf8_lossy(api.get("/metrics").await?.body()?))
    }

    fn parse(metrics: &str) -> Result<Self> {
        let is_wanted = |line: &&str| {
            [API_REQUESTS, DATASTORE_REQUESTS, DATASTORE_ERRORS, COMPARISONS]
                .iter()
                .any(|name| line.starts_with(name))
        };
        let mut counters = BTreeMap::new();
        for line in metrics.lines().filter(is_wanted) {
            let (series, value) = line.rsplit_once(' ').unwrap_or_default();
            // Large values are written with an exponent.
            let value: f64 = value.parse().with_context(|| format!("cannot parse the metric {line:?}"))?;
            counters.insert(series.to_owned(), value as u64);
        }
        Ok(Self(counters))
    }

    pub fn since(mut self, earlier: &Self) -> Self {
        for (series, value) in &mut self.0 {
            *value = value.saturating_sub(earlier.0.get(series).copied().unwrap_or(0));
        }
        self
    }

    /// Fails if a request has failed.
    pub fn check(&self) -> Result<()> {
        for name in [API_REQUESTS, DATASTORE_REQUESTS] {
            ensure!(self.total(name) > 0, "kube-apiserver's metrics have no {}", name.trim_end_matches('{'));
        }
        let failed: Vec<_> = self.failed().map(|(series, count)| format!("{series} {count}")).collect();
        ensure!(failed.is_empty(), "requests failed:\n{}", failed.join("\n"));
        Ok(())
    }

    fn failed(&self) -> impl Iterator<Item = (&String, &u64)> {
        self.0.iter().filter(|(series, count)| {
            // k0s probes each kubelet through kube-apiserver, and simulated nodes have no kubelet.
            let is_probe = series.contains("subresource=\"proxy\"");
            let is_server_error =
                series.starts_with(API_REQUESTS) && series.contains("code=\"5") && !is_probe;
            let is_page = PAGES.iter().all(|label| series.contains(label));
            let is_difference = series.starts_with(COMPARISONS) && series.contains("status=\"failure\"");
            let is_failure =
                is_server_error || is_difference || (series.starts_with(DATASTORE_ERRORS) && !is_page);
            is_failure && **count > self.failed_comparisons(series)
        })
    }

    /// Returns how many of the datastore errors in this time series were caused by kube-apiserver's cache consistency checks.
    fn failed_comparisons(&self, series: &str) -> u64 {
        let labels = series
            .strip_prefix(DATASTORE_ERRORS)
            .and_then(|labels| labels.split_once("operation=\"listStream\","));
        let Some((group, resource)) = labels else { return 0 };
        let comparisons =
            format!("{COMPARISONS}{group}{},status=\"error\"}}", resource.trim_end_matches('}'));
        self.0.get(&comparisons).copied().unwrap_or(0)
    }

    fn total(&self, name: &str) -> u64 {
        self.0.iter().filter(|(series, _)| series.starts_with(name)).map(|(_, count)| count).sum()
    }
}

impl fmt::Display for Requests {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (api, datastore) = (self.total(API_REQUESTS), self.total(DATASTORE_REQUESTS));
        let failed: u64 = self.failed().map(|(_, count)| count).sum();
        write!(f, "{api} to kube-apiserver, {datastore} from it to the datastore, {failed} failed")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: &str = "apiserver_request_total{code=\"500\",subresource=\"/readyz\"} 3\n";
    const HEALTHY: &str = "# TYPE apiserver_request_total counter\n\
        apiserver_request_total{code=\"200\",resource=\"pods\"} 1.5e+06\n\
        apiserver_request_total{code=\"409\",resource=\"pods\"} 2\n\
        etcd_requests_total{operation=\"get\",resource=\"pods\"} 9\n\
        etcd_request_errors_total{operation=\"list\",resource=\"events\"} 1\n";

    fn run_with(line: &str) -> Requests {
        Requests::parse(&[START, HEALTHY, line].concat()).unwrap().since(&Requests::parse(START).unwrap())
    }

    #[test]
    fn conflicts_expired_tokens_and_errors_of_the_start_are_not_failures() {
        run_with("").check().unwrap();
        run_with("apiserver_request_total{code=\"500\",resource=\"nodes\",subresource=\"proxy\"} 9")
            .check()
            .unwrap();
        assert_eq!(
            run_with("").to_string(),
            "1500002 to kube-apiserver, 9 from it to the datastore, 0 failed"
        );
    }

    #[test]
    fn server_errors_and_errors_of_the_datastore_are_failures() {
        assert!(run_with("apiserver_request_total{code=\"504\",resource=\"pods\"} 1").check().is_err());
        assert!(
            run_with("etcd_request_errors_total{operation=\"create\",resource=\"events\"} 1")
                .check()
                .is_err()
        );
    }

    #[test]
    fn a_cache_check_may_hit_a_compaction_but_must_find_no_difference() {
        let lists = |count| {
            format!("{DATASTORE_ERRORS}group=\"\",operation=\"listStream\",resource=\"nodes\"}} {count}\n")
        };
        let comparison =
            |status| format!("{COMPARISONS}group=\"\",resource=\"nodes\",status=\"{status}\"}} 1\n");
        run_with(&(lists(1) + &comparison("error"))).check().unwrap();
        assert!(run_with(&(lists(2) + &comparison("error"))).check().is_err());
        assert!(run_with(&comparison("failure")).check().is_err());
    }

    #[test]
    fn metrics_without_the_counters_prove_nothing() {
        assert!(Requests::parse("").unwrap().check().is_err());
    }
}
