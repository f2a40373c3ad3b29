//! `--feature-gates`: switches of k0s itself, not those of Kubernetes.

use clap::Args;

/// Upstream's only feature gate. Its feature is always enabled here.
const KNOWN: &str = "IPv6SingleStack";

#[derive(Debug, Args)]
pub struct FeatureGates {
    /// Has no effect, because the only gate, IPv6SingleStack, is always on. Set the feature gates of Kubernetes in spec.featureGates
    #[arg(long, global = true, value_name = "NAME=BOOL,…", value_delimiter = ',', value_parser = check)]
    feature_gates: Vec<()>,
}

fn check(gate: &str) -> Result<(), String> {
    const BOOLEANS: [&str; 6] = ["true", "false", "t", "f", "1", "0"];
    let (name, value) = gate.split_once('=').unwrap_or((gate, ""));
    match name.trim() {
        "" if gate.trim().is_empty() => Ok(()),
        KNOWN if BOOLEANS.contains(&value.trim().to_lowercase().as_str()) => Ok(()),
        KNOWN => Err(format!("write {KNOWN}=true")),
        _ => Err(format!(
            "the only feature gate of k0s is {KNOWN}: set the feature gates of Kubernetes in spec.featureGates"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_known_gate_is_accepted() {
        for gate in ["", "IPv6SingleStack=true", " IPv6SingleStack = False"] {
            assert_eq!(check(gate), Ok(()), "{gate}");
        }
        assert!(check("IPv6SingleStack").unwrap_err().contains("=true"));
        assert!(check("InPlacePodVerticalScaling=true").unwrap_err().contains("spec.featureGates"));
    }
}
