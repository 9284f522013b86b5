//! Draws the script of a seed. Each seed switches on a random half of all operations, options and
//! faults: some faults show only while other operations do not cover them up.

use tidepool_cluster_tests::random::Random;

use super::script::{
    Action, Fault, GROUP, GROUP_WITH_VOLUME, MODEL_SERVER, NO_MOUNT, OWN_SIZE, OWN_VOLUME,
    Operation, SANDBOXES, SMALL_MEMORY, Script, Setup, Step,
};

/// Operations with their weights. Every seed has these.
const BASICS: &[(Operation, u64)] = &[
    (Operation::Turn(Action::Write), 200),
    (Operation::Turn(Action::Read), 100),
    (Operation::Wake, 80),
    (Operation::Collect, 15),
];

const TURNS: &[(Action, u64)] = &[
    (Action::Rewrite, 100),
    (Action::Touch, 100),
    (Action::Rename, 60),
    (Action::Delete, 40),
    (Action::Append, 100),
    (Action::Ignored, 100),
    (Action::Memory, 50),
    (Action::Check, 10),
    (Action::Shm, 10),
    (Action::Slow, 5),
    (Action::Agent, 10),
    (Action::FillBytes, 6),
    (Action::FillInodes, 6),
    (Action::FillMemory, 6),
    (Action::FillPids, 6),
    (Action::Trace, 2),
];

const OTHERS: &[(Operation, u64)] = &[
    (Operation::Replay, 30),
    (Operation::Upload, 30),
    (Operation::Checkpoint, 10),
    (Operation::Pause, 12),
    (Operation::Stop, 5),
    (Operation::Restore, 5),
    (Operation::Rollback, 8),
    (Operation::Fork, 6),
    (Operation::Merge, 3),
    (Operation::Move, 6),
    (Operation::Forget, 5),
    (Operation::RemoveCheckpoint, 30),
    (Operation::KeepCheckpoint, 4),
    (Operation::ReplaceImage, 3),
    (Operation::Retention, 8),
    (Operation::Scrub, 2),
    (Operation::Backup, 3),
    (Operation::RestoreBackup, 4),
    (Operation::Drain, 3),
    (Operation::Grow, 1),
    (Operation::ReplaceHost, 1),
    (Operation::Audit, 1),
];

const FAULTS: &[Fault] = &[
    Fault::KillDaemon,
    Fault::RestartDaemon,
    Fault::StopDaemon,
    Fault::KillMachine,
    Fault::KillAllMachines,
    Fault::Reboot,
    Fault::KillHelper,
    Fault::StopHelper,
    Fault::KillInit,
    Fault::FreezeDisk,
    Fault::FillDisk,
    Fault::Isolate,
    Fault::BreakLink,
    Fault::ClosePort,
    Fault::LosePackets,
    Fault::KillStore,
    Fault::StopStore,
    Fault::FreezeStoreDisk,
    Fault::StarvePages,
];

/// Options, each with the number of seeds among which one has it.
const HOST_OPTIONS: &[(&str, u64)] = &[
    ("--checkpoint-idle-after=1s", 3),
    ("--chunk-cache=4MiB", 3),
    ("--keep-images=1s", 3),
    ("--slow-checkpoint=block", 3),
    ("--durability=captured", 4),
    ("--probes=ctime", 8),
    ("--without-shortcut=erofs-images", 10),
    ("--without-shortcut=shared-contents", 10),
    ("--without-shortcut=lazy-images", 10),
    ("--without-shortcut=waiting-criu", 10),
    ("--without-shortcut=tmpfs-archives", 10),
    ("--without-shortcut=write-tracking", 10),
    ("--without-shortcut=lazy-memory", 10),
];

const EMBEDDED_STORE_OPTIONS: &[(&str, u64)] = &[
    ("--retention=keep-last=2", 4),
    ("--collect-every=5s", 3),
    ("--scrub-every=20s", 4),
    ("--certificate-lifetime=3m", 6),
];

const SANDBOX_OPTIONS: &[(&str, u64)] = &[
    ("--durability=journaled", 3),
    ("--ignore=/w/ignored/", 2),
    ("--agent=other", 3),
    ("--disk=64M", 2),
    ("--memory=32M", 2),
    ("--pids=16", 2),
    ("--cpus=1", 4),
    ("--network", 8),
    ("--nested-namespaces", 6),
    ("--require-processes", 6),
    ("--if-unrestorable=wait", 4),
];

/// Further options: those of the hosts, and of the sandboxes to go with them.
const FURTHER_OPTIONS: &[(&str, &str, u64)] = &[
    ("--feature=chaos", "--need=chaos", 3),
    ("--network-range=198.18.0.0/20", "--network", 8),
    ("--without-shortcut=changed-ranges", "", 10),
    ("--lazy-files-from=0", "", 2),
    ("--without-shortcut=lazy-files", "", 10),
    ("--restart-time=4s", "", 2),
    ("--forget-after=1s", "", 3),
    ("--total-memory=4GiB", "", 4),
    ("--without-shortcut=spare-containers", "", 10),
];

/// Further operations, each with the steps among which one has it.
const FURTHER_OPERATIONS: &[(Operation, u64)] = &[
    (Operation::Transact, 25),
    (Operation::RevokeRules, 50),
    (Operation::ChangeSecret, 50),
    (Operation::Turn(Action::Patch), 12),
    (Operation::Sleep, 30),
    (Operation::VisitAsTeam, 120),
    (Operation::CreateSeries, 60),
];

/// Steps that belong together, each with the steps among which one begins them. A seed has a
/// random half of these.
const SEQUENCES: &[(&[Operation], u64)] = &[
    (&[Operation::Terminal], 80),
    (&[Operation::VisitByE2b], 200),
    (&[Operation::Pull], 200),
    (&[Operation::Build], 200),
    (&[Operation::RevokeAfterBackup], 300),
    (
        &[
            Operation::Turn(Action::Write),
            Operation::Fault(Fault::WriteBackToFullDisk),
            Operation::Turn(Action::Read),
            Operation::Settle,
            Operation::Turn(Action::Check),
        ],
        200,
    ),
];

/// The planned ways to end an instance, which must keep ignored files and repeat no work.
const PLANNED_STOPS: &[&[Operation]] = &[
    &[Operation::Sleep],
    &[Operation::Stop],
    &[Operation::Move],
    &[Operation::Drain],
    &[Operation::Fault(Fault::Reboot), Operation::Settle],
];
/// The steps among which one is followed by a planned stop.
const PLANNED_STOP_RARITY: u64 = 70;

/// Operations that start a sandbox from its checkpoint.
const RECOVERIES: &[Operation] = &[
    Operation::Restore,
    Operation::Fork,
    Operation::Move,
    Operation::Drain,
];

/// Each part draws from random numbers of its own, so a new part leaves the others as they are.
pub(crate) fn draw_script(seed: u64, length: usize, fault_weight: u64) -> Script {
    let mut script = draw_basic_script(seed, length, fault_weight);
    script.setup.is_mixed = script.setup.hosts > 1 && seed % 4 == 2;
    add_further_options(&mut script.setup, seed);
    add_further_steps(&mut script.steps, seed);
    add_sequences(&mut script.steps, seed);
    if seed % 5 == 3 {
        let of_pods = ["--leave-disk=1", "--private-range=192.0.2.128/25"];
        script.setup.host_options.extend(of_pods.map(String::from));
    }
    add_lifetimes(&mut script, seed);
    script.setup.verifies = seed % 5 == 1;
    add_placement(&mut script, seed);
    add_resizes_and_logs(&mut script.steps, seed);
    add_volumes(&mut script, seed);
    add_ready_instances(&mut script, seed);
    add_groups(&mut script.setup, seed);
    add_untouched_servers(&mut script.setup, seed);
    if script.setup.hosts > 1 {
        add_reclaims(&mut script.steps, seed);
    }
    if seed % 5 < 3 {
        add_model_servers(&mut script, seed);
    }
    add_habits_of_docker(&mut script, seed);
    add_trainers(&mut script, seed);
    let random = &mut Random::new(seed.rotate_left(24) ^ 116);
    insert_operation(&mut script.steps, Operation::ExpireByRule, 10, random);
    let random = &mut Random::new(seed.rotate_left(24) ^ 122);
    insert_operation(&mut script.steps, Operation::FollowIntoFork, 8, random);
    choose_way_of_memory(&mut script.setup, seed);
    add_own_sizes(&mut script.setup, seed);
    let setup = &mut script.setup;
    if setup.store_nodes == 0 && seed % 3 == 1 {
        setup.host_options.push("--replace-node-after=2s".into());
    }
    script
}

/// Inserts an operation after one of 200 steps, and after one of `rarity` starts of a fault.
fn insert_operation(steps: &mut Vec<Step>, operation: Operation, rarity: u64, random: &mut Random) {
    for step in std::mem::take(steps) {
        steps.push(step);
        let is_fault = matches!(step.operation, Operation::Fault(_));
        if random.one_in(if is_fault { rarity } else { 200 }) {
            steps.push(Step { operation, ..step });
        }
    }
}

/// A quarter of the seeds handle memory as on Linux 6.1, and a quarter as without userfaultfd.
fn choose_way_of_memory(setup: &mut Setup, seed: u64) {
    let options = [
        "--without-shortcut=write-tracking",
        "--without-shortcut=lazy-memory",
    ];
    let random = &mut Random::new(seed.rotate_left(24) ^ 121);
    for option in &options[..*random.pick(&[0, 0, 1, 2])] {
        if !setup.host_options.iter().any(|own| own == option) {
            setup.host_options.push((*option).into());
        }
    }
}

/// The first resize of such a sandbox gives it a second CPU.
fn add_own_sizes(setup: &mut Setup, seed: u64) {
    let random = &mut Random::new(seed.rotate_left(24) ^ 123);
    for options in &mut setup.sandbox_options {
        if random.one_in(3) {
            options.retain(|option| !option.starts_with("--cpus"));
            options.extend([OWN_SIZE, "--cpus=1"].map(String::from));
        }
    }
}

fn add_trainers(Script { setup, steps }: &mut Script, seed: u64) {
    let random = &mut Random::new(seed.rotate_left(24) ^ 111);
    if seed % 2 == 1 {
        let options = ["--mask-cpu-wait=30", "--lend-path=/var/tmp"];
        setup.host_options.extend(options.map(String::from));
    }
    if seed % 4 == 3 {
        let of_stock = ["--without-shortcut=shared-contents", "--image-fetch=used"];
        (setup.host_options).retain(|option| !of_stock.contains(&option.as_str()));
        setup.host_options.extend(of_stock.map(String::from));
    }
    insert_operation(steps, Operation::RestartTrainer, 8, random);
    insert_operation(steps, Operation::CrashCalls, 6, random);
}

fn add_habits_of_docker(Script { setup, steps }: &mut Script, seed: u64) {
    let random = &mut Random::new(seed.rotate_left(24) ^ 98);
    let settings = "--tmpfs=/scratch --shm-size=64m --ulimit=core=0 --add-host=db:192.0.2.1";
    for options in &mut setup.sandbox_options {
        if random.one_in(3) && !options.iter().any(|option| option == "--isolation=vm") {
            options.extend(settings.split(' ').map(String::from));
        }
    }
    insert_operation(steps, Operation::RunDetached, 10, random);
}

/// Some drains become the notice of a cloud, so that they meet what planned stops meet.
fn add_reclaims(steps: &mut [Step], seed: u64) {
    let random = &mut Random::new(seed.rotate_left(24) ^ 107);
    for step in steps {
        if step.operation == Operation::Drain && random.one_in(2) {
            step.operation = Operation::Reclaim;
        }
    }
}

/// The variable makes the workload's server wake up by itself.
fn add_untouched_servers(setup: &mut Setup, seed: u64) {
    let random = &mut Random::new(seed.rotate_left(24) ^ 101);
    for options in &mut setup.sandbox_options {
        if random.one_in(2) {
            options.extend(["--skip-untouched-servers", "--env=RESTLESS=1"].map(String::from));
        }
    }
}

fn add_groups(setup: &mut Setup, seed: u64) {
    let random = &mut Random::new(seed.rotate_left(24) ^ 92);
    for options in &mut setup.sandbox_options {
        let has = |option: &str| options.iter().any(|own| own == option);
        if !random.one_in(3) || has("--isolation=vm") {
            continue;
        }
        if !has(OWN_VOLUME) {
            options.push((*random.pick(&[GROUP, GROUP_WITH_VOLUME])).into());
        } else {
            options.push(GROUP.into());
        }
    }
}

/// All other steps of such a place then meet the writer of a volume.
fn add_volumes(Script { setup, steps }: &mut Script, seed: u64) {
    let random = &mut Random::new(seed.rotate_left(24) ^ 94);
    let forbids =
        |option: &String| matches!(&**option, "--durability=journaled" | "--isolation=vm");
    for options in &mut setup.sandbox_options {
        if random.one_in(2) && !options.iter().any(forbids) {
            options.push(OWN_VOLUME.into());
        }
    }
    for step in std::mem::take(steps) {
        steps.push(step);
        let is_fault = matches!(step.operation, Operation::Fault(_));
        for operation in [Operation::ShareVolume, Operation::HandOverVolume] {
            if random.one_in(if is_fault { 4 } else { 80 }) {
                steps.push(Step {
                    operation,
                    seed: random.number() as u32,
                    ..step
                });
            }
        }
    }
}

/// Ready instances wait through a step, most often through the start of a fault.
fn add_ready_instances(Script { setup, steps }: &mut Script, seed: u64) {
    let random = &mut Random::new(seed.rotate_left(12) ^ 102);
    // The other seeds keep the ticks of all their sandboxes.
    if seed % 3 != 1 {
        return;
    }
    let place = random.below(SANDBOXES as u64) as usize;
    setup.sandbox_options[place].push(NO_MOUNT.into());
    if random.one_in(10) {
        (setup.host_options).push("--without-shortcut=ready-instances".into());
    }
    for step in std::mem::take(steps) {
        let is_fault = matches!(step.operation, Operation::Fault(_));
        if !random.one_in(if is_fault { 3 } else { 60 }) {
            steps.push(step);
            continue;
        }
        let [before, after] =
            [Operation::KeepReady, Operation::ReturnInSeries].map(|operation| Step {
                operation,
                place,
                seed: random.number() as u32,
            });
        steps.extend([before, step, after]);
    }
}

/// Gives a model server to the place that may have a ledger and a secret, and rules to others.
fn add_model_servers(Script { setup, steps }: &mut Script, seed: u64) {
    let random = &mut Random::new(seed.rotate_left(12) ^ 109);
    setup.sandbox_options[0].extend(MODEL_SERVER.map(String::from));
    for step in std::mem::take(steps) {
        steps.push(step);
        let is_fault = matches!(step.operation, Operation::Fault(_));
        for (operation, place, rarity) in [
            (Operation::Turn(Action::Agent), 0, 25),
            (Operation::AddRules, step.place, 150),
        ] {
            if random.one_in(if is_fault { rarity / 12 } else { rarity }) {
                steps.push(Step {
                    operation,
                    place,
                    seed: random.number() as u32,
                });
            }
        }
    }
}

fn add_resizes_and_logs(steps: &mut Vec<Step>, seed: u64) {
    let random = &mut Random::new(seed.rotate_left(20) ^ 97);
    for step in std::mem::take(steps) {
        steps.push(step);
        let is_fault = matches!(step.operation, Operation::Fault(_));
        for operation in [Operation::Resize, Operation::ReadLog] {
            if random.one_in(if is_fault { 6 } else { 80 }) {
                steps.push(Step {
                    operation,
                    seed: random.number() as u32,
                    ..step
                });
            }
        }
    }
}

/// Each second cluster gets so little memory that guests can overfill a host.
fn add_placement(Script { setup, steps }: &mut Script, seed: u64) {
    let random = &mut Random::new(seed.rotate_left(8) ^ 2);
    let has_vms = setup.host_options.iter().any(|o| o.starts_with("--vm-"));
    if setup.hosts > 1 && !has_vms && random.one_in(2) {
        (setup.host_options).retain(|option| !option.starts_with("--total-memory"));
        setup.host_options.push(SMALL_MEMORY.into());
    }
    for step in std::mem::take(steps) {
        steps.push(step);
        let is_fault = matches!(step.operation, Operation::Fault(_));
        for operation in [Operation::Rebalance, Operation::Overfill] {
            if random.one_in(if is_fault { 8 } else { 200 }) {
                steps.push(Step {
                    operation,
                    seed: random.number() as u32,
                    ..step
                });
            }
        }
    }
}

fn draw_basic_script(seed: u64, length: usize, fault_weight: u64) -> Script {
    let random = &mut Random::new(seed);
    let (setup, menu) = (draw_setup(random), draw_menu(fault_weight, random));
    let (mut steps, mut place) = (Vec::new(), 0);
    while steps.len() < length {
        if random.one_in(4) {
            place = random.below(SANDBOXES as u64) as usize;
        }
        for operation in surround(*random.pick(&menu), random) {
            let seed = random.number() as u32;
            steps.push(Step {
                operation,
                place,
                seed,
            });
        }
    }
    Script { setup, steps }
}

fn add_further_options(setup: &mut Setup, seed: u64) {
    let random = &mut Random::new(!seed);
    for &(of_host, of_sandbox, rarity) in FURTHER_OPTIONS {
        if random.one_in(rarity) {
            setup.host_options.push(of_host.into());
            let options = &mut setup.sandbox_options[random.below(SANDBOXES as u64) as usize];
            options.retain(|option| option != of_sandbox);
            options.extend((!of_sandbox.is_empty()).then(|| of_sandbox.into()));
        }
    }
    // By the seed alone, so that the shortest run has writes too.
    if seed % 3 != 2 {
        let ledger = ["--writes=once", "--private-networks", "--secret=TOKEN"];
        setup.sandbox_options[0].extend(ledger.map(String::from));
    }
    setup.has_bucket = seed % 3 == 2;
    if seed % 4 == 3 {
        add_microvms(setup, random.below(SANDBOXES as u64) as usize);
    }
}

/// The other places get microVMs by forks.
fn add_microvms(setup: &mut Setup, place: usize) {
    setup.host_options.push("--vm-accelerator=tcg".into());
    let options = &mut setup.sandbox_options[place];
    options.retain(|option| !option.starts_with("--memory"));
    options.extend(["--isolation=vm", "--memory=256M"].map(String::from));
}

/// Inserts those operations, and more often right after the start of a fault.
fn add_further_steps(steps: &mut Vec<Step>, seed: u64) {
    let random = &mut Random::new(seed.rotate_left(32));
    for step in std::mem::take(steps) {
        steps.push(step);
        let is_fault = matches!(step.operation, Operation::Fault(_));
        for &(operation, rarity) in FURTHER_OPERATIONS {
            if random.one_in(if is_fault { rarity / 6 } else { rarity }) {
                steps.push(Step {
                    operation,
                    seed: random.number() as u32,
                    ..step
                });
            }
        }
    }
}

/// Inserts sequences and planned stops. Those that a fault can meet follow its start more often.
fn add_sequences(steps: &mut Vec<Step>, seed: u64) {
    let random = &mut Random::new(seed.rotate_left(16) ^ 1);
    let chosen = Vec::from_iter(SEQUENCES.iter().filter(|_| random.one_in(2)));
    for step in std::mem::take(steps) {
        steps.push(step);
        let is_fault = matches!(step.operation, Operation::Fault(_));
        let mut added = Vec::new();
        for &&(sequence, rarity) in &chosen {
            if random.one_in(if is_fault { rarity / 25 } else { rarity }) {
                added.extend(sequence);
            }
        }
        if random.one_in(PLANNED_STOP_RARITY) {
            added.extend(draw_planned_stop(random));
        }
        steps.extend(added.into_iter().map(|operation| Step {
            operation,
            seed: random.number() as u32,
            ..step
        }));
    }
}

/// Adds expiries, times to live that must not end, and images that come only on demand.
fn add_lifetimes(Script { setup, steps }: &mut Script, seed: u64) {
    let random = &mut Random::new(seed.rotate_left(8) ^ 2);
    if random.one_in(4) {
        setup.host_options.push("--image-fetch=used".into());
    }
    for options in setup
        .sandbox_options
        .iter_mut()
        .filter(|_| random.one_in(3))
    {
        options.extend(["--ttl=1d", "--on-expiry=remove", "--label=drawn=yes"].map(String::from));
    }
    for step in std::mem::take(steps) {
        steps.push(step);
        let is_fault = matches!(step.operation, Operation::Fault(_));
        if random.one_in(if is_fault { 12 } else { 400 }) {
            steps.push(Step {
                operation: Operation::Expire,
                seed: random.number() as u32,
                ..step
            });
        }
    }
}

/// Leaves work that no checkpoint has yet, ends the instance, and looks at the next one.
fn draw_planned_stop(random: &mut Random) -> Vec<Operation> {
    use Action::{Check, Ignored, Tick};
    use Operation::{Pause, Settle, Turn, Wake};
    // A fault would excuse any loss.
    let mut steps = vec![Settle, Wake, Turn(*random.pick(&[Ignored, Ignored, Tick]))];
    steps.extend(random.one_in(5).then_some(Pause));
    steps.extend(*random.pick(PLANNED_STOPS));
    steps.extend([Wake, Turn(Check)]);
    steps
}

fn draw_setup(random: &mut Random) -> Setup {
    let (hosts, store_nodes) = *random.pick(&[(1, 0), (1, 0), (3, 0), (3, 0), (2, 1), (2, 3)]);
    let mut host_options = draw_options(HOST_OPTIONS, random);
    if store_nodes == 0 {
        host_options.extend(draw_options(EMBEDDED_STORE_OPTIONS, random));
    }
    let sandbox_options = std::array::from_fn(|_| draw_options(SANDBOX_OPTIONS, random));
    Setup {
        hosts,
        store_nodes,
        has_bucket: false,
        verifies: false,
        is_mixed: false,
        host_options,
        sandbox_options,
    }
}

fn draw_options(all: &[(&str, u64)], random: &mut Random) -> Vec<String> {
    let drawn = all.iter().filter(|(_, rarity)| random.one_in(*rarity));
    drawn.map(|(option, _)| (*option).to_owned()).collect()
}

/// Lists each operation of this seed as often as its weight says.
fn draw_menu(fault_weight: u64, random: &mut Random) -> Vec<Operation> {
    let turns = TURNS
        .iter()
        .map(|&(action, weight)| (Operation::Turn(action), weight));
    let faults = FAULTS
        .iter()
        .map(|&fault| (Operation::Fault(fault), fault_weight));
    let optional = turns.chain(OTHERS.iter().copied()).chain(faults);
    let chosen = optional
        .filter(|_| random.one_in(2))
        .chain(BASICS.iter().copied());
    chosen
        .flat_map(|(operation, weight)| vec![operation; weight as usize])
        .collect()
}

/// Adds the steps without which a rare state or a fault would seldom meet anything.
fn surround(operation: Operation, random: &mut Random) -> Vec<Operation> {
    use Action::{Check, FillBytes, FillInodes, FillMemory, FillPids, Memory, Tick, Trace};
    use Operation::{Pause, Settle, Turn};
    let recovery = *random.pick(RECOVERIES);
    match (operation, random.below(4)) {
        (Turn(FillBytes | FillInodes | FillMemory | FillPids | Trace), 1..) | (Pause, 0) => {
            vec![operation, recovery]
        }
        (Pause, 1) => vec![Turn(Tick), Pause, recovery],
        (Operation::Fault(Fault::StarvePages | Fault::KillHelper | Fault::StopHelper), _)
        | (Operation::Fault(_), 0) => vec![Turn(Memory), operation, recovery, Turn(Check)],
        (Operation::Fault(_), 1 | 2) => vec![Turn(Tick), operation, Settle, Turn(Check)],
        _ => vec![operation],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_script_reads_back_as_that_of_its_seed() {
        for seed in 0..20 {
            let script = draw_script(seed, 500, 9);
            assert_eq!(Script::parse(&script.to_string()).unwrap(), script);
        }
    }

    #[test]
    fn script_without_later_fields_still_reads() {
        let setup = r#"{"hosts":1,"store_nodes":0,"host_options":[],"sandbox_options":[[],[],[]]}"#;
        assert!(!Script::parse(setup).unwrap().setup.has_bucket);
    }
}
