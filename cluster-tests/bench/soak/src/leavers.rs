//! Sandboxes that write one file and are then stopped for good. Only a rule frees their space.

use tidepool_cluster_tests::CommandOutput;

use crate::writer::Entrances;

const PREFIX: &str = "leaver-";

pub(crate) struct Leavers {
    file_mib: u64,
    /// The sandboxes that were begun, and those that were stopped with their file.
    pub(crate) begun: u64,
    pub(crate) stopped: u64,
}

impl Leavers {
    pub(crate) fn new(file_mib: u64) -> Self {
        Self {
            file_mib,
            begun: 0,
            stopped: 0,
        }
    }

    /// Runs one such sandbox on the host that is never killed.
    pub(crate) fn add_one(&mut self, entrances: &Entrances) {
        self.begun += 1;
        let name = format!("{PREFIX}{}", self.begun);
        let script = format!("head -c {}M /dev/urandom > /root/file", self.file_mib);
        let steps: [&[&str]; 3] = [
            &["sandbox", "create", &name, "small", "--host", "host-0"],
            &["exec", &name, "--", "sh", "-c", &script],
            &["sandbox", "stop", &name],
        ];
        let mut outputs = steps.iter().map(|step| entrances.run_cli(0, step));
        if let Some(failure) = outputs.find(|output| output.code != 0) {
            eprintln!("{name} failed: {failure:?}");
            entrances.run_cli(0, &["sandbox", "rm", "--forget", &name]);
        } else {
            self.stopped += 1;
        }
    }

    pub(crate) fn count_expired(&self, list: &CommandOutput) -> u64 {
        let listed = list.json();
        let all = listed.as_array().into_iter().flatten();
        let left = all.filter(|one| one["name"].as_str().is_some_and(|n| n.starts_with(PREFIX)));
        self.stopped.saturating_sub(left.count() as u64)
    }
}
