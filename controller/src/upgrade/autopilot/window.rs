//! The periodic time window in which an UpdateConfig allows upgrades. This module does no I/O.
//!
//! `channel` asks the update server only inside the window, and `origin` applies the window to the Plans that the UpdateConfig
//! has made.

use std::time::Duration;

use jiff::civil::Time;
use jiff::{ToSpan, Zoned};
use serde_json::json;

use crate::config::GoDuration;
use crate::kubernetes::resources::update_config::{Periodic, Strategy};

/// `None` for a strategy that has no window, such as `cron`.
pub fn of(strategy: &Strategy) -> Option<&Periodic> {
    (strategy.r#type == "periodic").then_some(&strategy.periodic)
}

/// Returns true if `now` is inside the window. A window may reach past midnight.
pub fn is_open(periodic: &Periodic, now: &Zoned) -> Result<bool, String> {
    let Periodic { days, start_time, length } = periodic;
    let wrong = |name: &str, example: &str| {
        format!(
            "upgradeStrategy.periodic.{name} is {}: give a value such as {example}",
            json!(periodic)[name]
        )
    };
    let start = Time::strptime("%H:%M", start_time).map_err(|_| wrong("startTime", "03:00"))?;
    let length = length
        .parse::<GoDuration>()
        .ok()
        .and_then(|length| length.to_std())
        .ok_or_else(|| wrong("length", "2h"))?;
    let week: Vec<_> = (0..7).map(|back| now.date().saturating_sub(back.days())).collect();
    let is_named =
        |day: &str, date: &jiff::civil::Date| date.strftime("%A").to_string().eq_ignore_ascii_case(day);
    if !days.iter().all(|day| week.iter().any(|date| is_named(day, date))) {
        return Err(wrong("days", "[Saturday, Sunday]"));
    }
    let mut dates = week.iter().filter(|date| days.is_empty() || days.iter().any(|day| is_named(day, date)));
    Ok(dates.any(|date| {
        Duration::try_from(now.datetime().duration_since(date.to_datetime(start)))
            .is_ok_and(|open_for| open_for < length)
    }))
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[test]
    fn a_window_begins_on_its_days_and_may_reach_past_midnight() {
        let periodic = json!({"days": ["saturday"], "startTime": "23:00", "length": "2h"});
        let at = |time: &str| {
            is_open(
                &Periodic::deserialize(&periodic).unwrap(),
                &format!("2026-12-{time}[UTC]").parse().unwrap(),
            )
        };
        let found =
            ["26T22:59", "26T23:00", "27T00:59", "27T01:00", "27T23:30"].map(|time| at(time).unwrap());
        assert_eq!(found, [false, true, true, false, false]);
        for (field, value) in [("days", json!(["Sat"])), ("startTime", json!("11pm")), ("length", json!("2"))]
        {
            let mut wrong = periodic.clone();
            wrong[field] = value;
            assert!(
                is_open(&Periodic::deserialize(wrong).unwrap(), &Zoned::now()).unwrap_err().contains(field)
            );
        }
    }
}
