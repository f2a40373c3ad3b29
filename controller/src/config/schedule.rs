//! Times in the notation of cron.

use std::str::FromStr;
use std::time::Duration;

use cronexpr::{Crontab, FallbackTimezoneOption, ParseOptions};
use jiff::Timestamp;

use super::duration::age;

const NAMED: [(&str, &str); 7] = [
    ("@hourly", "0 * * * *"),
    ("@daily", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@weekly", "0 0 * * 0"),
    ("@monthly", "0 0 1 * *"),
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
];

#[derive(Debug, Clone)]
pub enum Schedule {
    /// The five fields of cron. They are in this machine's time zone, unless a sixth field names another zone.
    Cron(Box<Crontab>),
    /// `@every 10m`: at every multiple of this interval, counted from 1970.
    Every(Duration),
}

impl FromStr for Schedule {
    type Err = String;

    fn from_str(text: &str) -> Result<Schedule, String> {
        const FORM: &str =
            "write minute, hour, day, month and weekday as in \"0 */6 * * *\", or @daily, or \"@every 2h\"";
        let zoned =
            ["CRON_TZ=", "TZ="].iter().find_map(|prefix| text.trim().strip_prefix(prefix)?.split_once(' '));
        let (zone, text) = zoned.unwrap_or(("", text));
        let text = text.trim();
        if let Some(period) = text.strip_prefix("@every ") {
            return age(period.trim())
                .filter(|period| period.as_secs() > 0)
                .map(Schedule::Every)
                .ok_or_else(|| FORM.to_owned());
        }
        let mut options = ParseOptions::default();
        options.fallback_timezone_option = FallbackTimezoneOption::System;
        let text = NAMED.iter().find(|(name, _)| *name == text).map_or(text, |(_, fields)| fields);
        let schedule = Schedule::Cron(Box::new(
            cronexpr::parse_crontab_with(format!("{text} {zone}").trim_end(), options).map_err(|_| FORM)?,
        ));
        match schedule.next_after(Timestamp::now()) {
            Some(_) => Ok(schedule),
            None => Err("the schedule names a date that never occurs".to_owned()),
        }
    }
}

impl Schedule {
    pub fn next_after(&self, time: Timestamp) -> Option<Timestamp> {
        match self {
            Schedule::Cron(crontab) => crontab.find_next(time).ok().map(|next| next.timestamp()),
            Schedule::Every(period) => {
                let seconds = i64::try_from(period.as_secs()).ok()?;
                Timestamp::from_second((time.as_second() / seconds + 1).checked_mul(seconds)?).ok()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedules_give_their_next_time_or_are_refused() {
        let now = "2027-01-05T14:02:30Z".parse().unwrap();
        for (text, next) in [
            ("0 */6 * * * UTC", "2027-01-05T18:00:00Z"),
            (" @every 10m", "2027-01-05T14:10:00Z"),
            ("@every 1d", "2027-01-06T00:00:00Z"),
            ("CRON_TZ=UTC @weekly", "2027-01-10T00:00:00Z"),
        ] {
            assert_eq!(text.parse::<Schedule>().unwrap().next_after(now), Some(next.parse().unwrap()));
        }
        assert!("@daily".parse::<Schedule>().is_ok());
        for text in ["", "daily", "0 25 * * *", "* * * *", "0 0 30 2 *", "@every 0s"] {
            assert!(text.parse::<Schedule>().is_err(), "{text}");
        }
    }
}
