//! The options for the work that a node does by itself. `tidepool-store` and `tidepool-host` both
//! take them; the comments of the fields are the `--help` text.

use std::time::Duration;

use clap::{Args, FromArgMatches};
use tidepool_proto::api::retention::{Expiry, Keep, SetRule};
use tidepool_proto::size::parse_size;
use tidepool_startup::seconds::parse_time;
use tidepool_store_client::operator::retention::check_automation;

const RULE_KEYS: &str = "keep-last, keep-within, hourly, daily, weekly, expire-turns, \
     expire-stopped, expire-sleeping, expire-snapshots, expire-templates, expire-images";

#[derive(Debug, Clone, Args)]
pub struct UpkeepOptions {
    /// Automatic retention rule for all sandboxes, set at each start: options of `tidepool
    /// retention set`, such as keep-last=10,daily=7,expire-turns=30d
    #[arg(long, value_name = "RULE", value_parser = parse_rule)]
    pub retention: Option<SetRule>,

    /// Time between garbage collections while space is plentiful. A large store waits longer
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_interval)]
    pub collect_every: Duration,

    /// Memory in which a garbage collection tracks the chunks in use. A store that needs more
    /// memory is collected in several passes
    #[arg(long, value_name = "SIZE", default_value = "1GiB", value_parser = parse_size)]
    pub collection_memory: u64,

    /// Time between scrubs, which verify all data of this store node
    #[arg(long, value_name = "TIME", default_value = "7d", value_parser = parse_interval)]
    pub scrub_every: Duration,

    /// How long the store remembers the id of a deleted sandbox
    #[arg(long, value_name = "TIME", default_value = "30d", value_parser = parse_interval)]
    pub keep_tombstones: Duration,

    /// Replace a store node that has not responded for this long: copy its replicas to other nodes,
    /// then remove it. Give all store nodes the same time [default: never]
    #[arg(long, value_name = "TIME", value_parser = parse_interval)]
    pub replace_node_after: Option<Duration>,
}

impl Default for UpkeepOptions {
    fn default() -> Self {
        let matches = Self::augment_args(clap::Command::new("")).get_matches_from([""]);
        Self::from_arg_matches(&matches).expect("every option has a valid default")
    }
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let time = parse_time(text)?;
    if !(1..=3650 * 24 * 3600).contains(&time.as_secs()) {
        return Err("choose a time from 1s to 3650d".into());
    }
    Ok(time)
}

fn parse_rule(text: &str) -> Result<SetRule, String> {
    let (mut keep, mut expire) = (Keep::default(), Expiry::default());
    let mut limits_checkpoints = false;
    for part in text.split(',').map(str::trim) {
        let Some((key, value)) = part.split_once('=') else {
            return Err(format!(
                "{part:?} is not KEY=VALUE; the keys are {RULE_KEYS}"
            ));
        };
        let count = || value.parse::<u32>().map_err(|e| format!("{part}: {e}"));
        let ms = || {
            let time = parse_interval(value).map_err(|e| format!("{part}: {e}"));
            time.map(|time| time.as_millis() as u64)
        };
        match key {
            "keep-last" => keep.last = count()?,
            "keep-within" => keep.within_ms = ms()?,
            "hourly" => keep.hourly = count()?,
            "daily" => keep.daily = count()?,
            "weekly" => keep.weekly = count()?,
            "expire-turns" => expire.turns_ms = ms()?,
            "expire-stopped" => expire.stopped_ms = ms()?,
            "expire-sleeping" => expire.sleeping_ms = ms()?,
            "expire-snapshots" => expire.snapshots_ms = ms()?,
            "expire-templates" => expire.templates_ms = ms()?,
            "expire-images" => expire.images_ms = ms()?,
            _ => return Err(format!("unknown key {key:?}; the keys are {RULE_KEYS}")),
        }
        limits_checkpoints |= !key.starts_with("expire-");
    }
    if !limits_checkpoints {
        keep.last = Keep::ALL;
    }
    let rule = SetRule {
        sandbox: None,
        label: None,
        team: None,
        domain: None,
        keep: Some(keep),
        clear: false,
        auto: true,
        expire,
    };
    check_automation(&rule).map_err(|e| e.to_string())?;
    Ok(rule)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_without_a_limit_on_checkpoints_keeps_all_and_a_wrong_one_is_refused() {
        let rule = parse_rule("keep-last=2, expire-turns=1m").unwrap();
        assert_eq!((rule.keep.unwrap().last, rule.expire.turns_ms), (2, 60_000));
        let rule = parse_rule("expire-images=1d").unwrap();
        assert_eq!(rule.keep.unwrap().last, Keep::ALL);
        for wrong in [
            "",
            "daily",
            "daily=x",
            "last=1",
            "expire-turns=0s",
            "daily=1,",
        ] {
            assert!(parse_rule(wrong).is_err(), "{wrong}");
        }
    }
}
