//! Checks the model of chunk collection in every order of steps, and that safety needs each of its
//! rules but one.

use stateright::{Checker, HasDiscoveries, Model};
use tidepool_store_model::gc::{self, GcModel};

const CHUNKS_EXIST: &str = "chunks of existing checkpoints exist";

#[test]
fn collection_never_deletes_a_chunk_in_use() {
    // `BeginFirst` only avoids needless refusals of uploads.
    for without in [None, Some(gc::Rule::BeginFirst)] {
        let model = GcModel { rounds: 2, without };
        let checked = model.checker().threads(2).spawn_bfs().join();
        let states = checked.unique_state_count();
        eprintln!("collection without {without:?}: {states} states");
        checked.assert_properties();
    }
}

#[test]
fn collection_without_any_one_rule_deletes_a_chunk_in_use() {
    use gc::Rule::*;
    for rule in [
        Fence,
        Stamp,
        LowestRound,
        FenceFirst,
        CompleteMark,
        RemovedAreRoots,
        CheckAgain,
    ] {
        let model = GcModel {
            rounds: 2,
            without: Some(rule),
        };
        let checker = model.checker().finish_when(HasDiscoveries::AnyFailures);
        let checked = checker.threads(2).spawn_bfs().join();
        eprintln!("without {rule:?}: {} states", checked.unique_state_count());
        assert!(
            checked.discovery(CHUNKS_EXIST).is_some(),
            "no violation without {rule:?}"
        );
    }
}
