//! Prints objects of an earlier state, and their differences.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;

use crate::backup::history::{Decoder, Name, State, manifest};
use crate::backup::names::shown;
use crate::cli::print;
use crate::config::document;

/// After this time, the diff algorithm stops looking for the shortest diff of an object.
const COMPARE_WITHIN: Duration = Duration::from_secs(2);

pub struct Printer {
    pub decoder: Decoder,
    pub shows_secrets: bool,
    pub shows_derived: bool,
}

fn yaml(object: &Value) -> String {
    object.as_object().map(document::write).unwrap_or_default()
}

impl Printer {
    /// Decodes and cleans an object. Returns null if the object does not exist or is left out.
    fn object(&mut self, state: &State, name: &Name) -> anyhow::Result<Value> {
        let Some(value) = state.values.get(name) else { return Ok(Value::Null) };
        match self.decoder.decode(name, value, &state.keyring)? {
            Ok(mut object) if self.shows_derived || !manifest::is_derived(&object) => {
                manifest::clean(&mut object);
                return Ok(object);
            }
            Ok(_) => {}
            Err(reason) => tracing::warn!("{name} is left out: {reason}"),
        }
        Ok(Value::Null)
    }

    pub fn show(&mut self, state: &State, fit: impl Fn(&Name, &mut Value)) -> anyhow::Result<()> {
        let mut names: Vec<&Name> = state.values.keys().collect();
        names.sort_by_cached_key(|name| name.rank());
        for name in names {
            let mut object = self.object(state, name)?;
            if object.is_null() {
                continue;
            }
            fit(name, &mut object);
            if !self.shows_secrets && manifest::hide_values(&mut object, &Value::Null) {
                // Print the Secret as a comment. Its values are replaced by placeholders, and applying those would destroy the real values.
                tracing::warn!(
                    "{name} is printed only as a comment: add --show-secrets to print it with its values"
                );
                print(&yaml(&object).lines().map(|line| format!("# {line}\n")).collect::<String>())?;
            } else {
                print(&format!("---\n{}", yaml(&object)))?;
            }
        }
        Ok(())
    }

    pub fn diff(&mut self, earlier: &State, later: &State) -> anyhow::Result<()> {
        let names: BTreeSet<&Name> = earlier.values.keys().chain(later.values.keys()).collect();
        for name in names.into_iter().filter(|name| earlier.values.get(name) != later.values.get(name)) {
            let objects = [self.object(earlier, name)?, self.object(later, name)?];
            self.difference(name, objects, [&shown(earlier.reached.0), &shown(later.reached.0)])?;
        }
        Ok(())
    }

    pub fn difference(
        &self,
        name: &Name,
        [mut old, mut new]: [Value; 2],
        times: [&str; 2],
    ) -> anyhow::Result<()> {
        if !self.shows_secrets {
            manifest::hide_values(&mut new, &old);
            manifest::hide_values(&mut old, &Value::Null);
        }
        let [from, to] = times.map(|time| format!("{name}\t{time}"));
        let old = yaml(&old);
        let new = yaml(&new);
        let difference = similar::TextDiff::configure().timeout(COMPARE_WITHIN).diff_lines(&old, &new);
        print(&difference.unified_diff().header(&from, &to).to_string())
    }
}
