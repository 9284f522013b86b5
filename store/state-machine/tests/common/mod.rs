//! [`Memory`]: the state of a group for tests.

use std::collections::BTreeMap;

use tidepool_store_state_machine::op::Op;
use tidepool_store_state_machine::{
    Command, GroupKind, KvRead, Outcome, ReadError, Refusal, Reply, Write, apply,
};

#[derive(Default, Clone, PartialEq, Debug)]
pub(crate) struct Memory(pub(crate) BTreeMap<Vec<u8>, Vec<u8>>);

impl KvRead for Memory {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ReadError> {
        Ok(self.0.get(key).cloned())
    }
}

impl Memory {
    pub(crate) fn run_at(
        &mut self,
        group: GroupKind,
        now_ms: u64,
        op: Op,
    ) -> Result<Reply, Refusal> {
        let command = Command::new(now_ms, op);
        // The log stores encoded commands.
        let bytes = prost::Message::encode_to_vec(&command);
        let command = <Command as prost::Message>::decode(&*bytes).unwrap();
        let Outcome { result, writes } = apply(group, self, &command);
        assert_eq!(
            apply(group, self, &command),
            Outcome {
                result: result.clone(),
                writes: writes.clone()
            }
        );
        assert!(result.is_ok() || writes.is_empty());
        self.write(writes);
        result
    }

    pub(crate) fn run_shard(&mut self, op: Op) -> Result<Reply, Refusal> {
        self.run_at(GroupKind::Shard, 0, op)
    }

    pub(crate) fn run_meta(&mut self, op: Op) -> Result<Reply, Refusal> {
        self.run_at(GroupKind::Meta, 0, op)
    }

    pub(crate) fn write(&mut self, writes: Vec<Write>) {
        for write in writes {
            match write {
                Write::Put { key, value } => drop(self.0.insert(key, value)),
                Write::Delete { key } => drop(self.0.remove(&key)),
                Write::DeletePrefix { prefix } => self.0.retain(|k, _| !k.starts_with(&prefix)),
            }
        }
    }
}
