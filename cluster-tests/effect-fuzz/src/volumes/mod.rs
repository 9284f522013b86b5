//! The restore fuzzer of shared volumes: services replace, move and remove the files that other
//! services mount or hold. A restore must bring back what each process saw, unless the turn has
//! said that it lacks the processes. `tidepool-effect-fuzz volumes` runs it.

mod script;
mod view;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::Ordering;

use anyhow::{Result, bail};
use tidepool_cluster_tests::TestHost;
use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::output::id_of;
use tidepool_cluster_tests::random::Random;
use tidepool_proto::api::CreateSandbox;
use tidepool_proto::turn::Evidence;

use crate::compare::ask;
use crate::recover::STOP;

/// Counts of the work done in a run.
#[derive(Debug, Default, serde::Serialize)]
pub struct Counts {
    pub turns: u64,
    pub restores: u64,
    /// Restores in which a mount or a process had a file without a name.
    pub restores_of_lost_files: u64,
    /// Turns that said that they lack the processes, by the start of their reason.
    pub refusals: BTreeMap<String, u64>,
    pub findings: u64,
}

/// One group under way. Errors of its methods are findings.
struct GroupRun<'a> {
    host: &'a TestHost,
    random: &'a mut Random,
    counts: &'a mut Counts,
    name: String,
    lines: Vec<String>,
}

/// Runs all seeds, and gives the text of each finding to `report`.
pub fn run(seeds: Range<u64>, turns: u64, report: impl Fn(&str)) -> Result<Counts> {
    let (host, mut counts) = (TestHost::new(), Counts::default());
    for seed in seeds {
        let (random, end) = (&mut Random::for_fuzzer(seed), counts.turns + turns);
        while counts.turns < end && !STOP.load(Ordering::Relaxed) {
            let mut group = GroupRun::start(&host, random, &mut counts)?;
            if let Err(e) = group.take_turns(end) {
                group.counts.findings += 1;
                report(&format!(
                    "seed {seed}: {e:#}\n    {}",
                    group.lines.join("\n    ")
                ));
            }
            group.remove()?;
        }
    }
    Ok(counts)
}

impl<'a> GroupRun<'a> {
    fn start(host: &'a TestHost, random: &'a mut Random, counts: &'a mut Counts) -> Result<Self> {
        let (group, name) = (script::draw_group(random), format!("g{}", counts.turns));
        let lines = vec![group["services"].to_string()];
        host.api().ask(calls::create_sandbox(&CreateSandbox {
            name: name.clone(),
            group: Some(serde_json::from_value(group)?),
            ..CreateSandbox::default()
        }))?;
        Ok(Self {
            host,
            random,
            counts,
            name,
            lines,
        })
    }

    fn remove(&self) -> Result<()> {
        ask(self.host, &["sandbox", "rm", "--forget", &self.name]).map(drop)
    }

    /// Ends early after a turn without processes.
    fn take_turns(&mut self, end: u64) -> Result<()> {
        while self.counts.turns < end && !STOP.load(Ordering::Relaxed) {
            self.counts.turns += 1;
            let (service, script) = script::draw_turn(self.random, self.counts.turns);
            self.lines.push(format!("{service}: {script}"));
            let exec = [
                "exec",
                &self.name,
                "--service",
                service,
                "--",
                "bash",
                "-c",
                &script,
            ];
            let done = ask(self.host, &exec)?;
            let evidence = serde_json::from_value::<Evidence>(done["turn"]["evidence"].clone())?;
            if let Some(why) = evidence.lacks_processes() {
                let reason = why.split(": ").nth(1).unwrap_or(why);
                *self.counts.refusals.entry(reason.into()).or_default() += 1;
                return Ok(());
            }
            if self.random.one_in(3) || self.counts.turns == end {
                self.check_restore()?;
            }
        }
        Ok(())
    }

    fn read_view(&self) -> Result<view::View> {
        view::read_view(&id_of(&ask(self.host, &["sandbox", "show", &self.name])?))
    }

    fn check_restore(&mut self) -> Result<()> {
        let before = self.read_view()?;
        if self.random.one_in(3) {
            let fork = format!("f{}", self.counts.turns);
            self.lines.push("fork".into());
            ask(self.host, &["fork", &self.name, &fork])?;
            self.remove()?;
            self.name = fork;
        } else {
            self.lines.push("restore".into());
            ask(self.host, &["restore", "--force", &self.name])?;
        }
        self.counts.restores += 1;
        self.counts.restores_of_lost_files += u64::from(before.has_lost_files);
        let after = self.read_view()?;
        if before.lines != after.lines {
            let lost = Vec::from_iter(before.lines.difference(&after.lines));
            let new = Vec::from_iter(after.lines.difference(&before.lines));
            bail!("before the restore: {lost:#?}; after it: {new:#?}");
        }
        Ok(())
    }
}
