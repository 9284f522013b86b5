//! The digest of a command, which tells a repeated request from another one with the same id.
//! Init's `server` and the host's `operations/exec/` compute it.
//!
//! Turn records keep digests, so the hashed bytes must never change.

use crate::auth::Key;
use crate::message::SpawnRequest;
use std::collections::BTreeMap;

impl SpawnRequest {
    /// Hashes the id and the command: arguments, environment, directory, user, presence of input.
    ///
    /// The terminal, `TERM` and the time limit do not count: a retry may come from another
    /// terminal, or wait longer.
    pub fn digest(&self, key: &Key) -> [u8; 32] {
        // The last value of a repeated variable counts. The order of names does not matter.
        let name_of = |var| <[u8]>::split(var, |b| *b == b'=').next().unwrap_or(var);
        let named = self.env.iter().map(|var| (name_of(var), var));
        let mut env: BTreeMap<&[u8], &Vec<u8>> = named.collect();
        env.remove(&b"TERM"[..]);

        let mut fields = FieldHasher(blake3::Hasher::new_keyed(key));
        fields.add_bytes(self.job.as_bytes());
        fields.add_list(self.argv.iter());
        fields.add_list(env.into_values());
        fields.add_option(self.cwd.as_deref());
        fields.add_option(self.user.as_deref().map(str::as_bytes));
        fields.add_bool(self.stdin);
        *fields.0.finalize().as_bytes()
    }
}

/// Hashes fields one after another. Lengths and counts are little-endian and have four bytes.
struct FieldHasher(blake3::Hasher);

impl FieldHasher {
    fn add_bool(&mut self, value: bool) {
        self.0.update(&[u8::from(value)]);
    }

    fn add_len(&mut self, len: usize) {
        let len = u32::try_from(len).unwrap_or(u32::MAX);
        self.0.update(&len.to_le_bytes());
    }

    fn add_bytes(&mut self, bytes: &[u8]) {
        self.add_len(bytes.len());
        self.0.update(bytes);
    }

    fn add_list<'a>(&mut self, list: impl ExactSizeIterator<Item = &'a Vec<u8>>) {
        self.add_len(list.len());
        list.for_each(|bytes| self.add_bytes(bytes));
    }

    fn add_option(&mut self, bytes: Option<&[u8]>) {
        self.add_bool(bytes.is_some());
        bytes.into_iter().for_each(|bytes| self.add_bytes(bytes));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command(env: &[&str]) -> SpawnRequest {
        SpawnRequest {
            job: "build".into(),
            argv: vec![b"make".to_vec(), b"test".to_vec()],
            env: env.iter().map(|var| var.as_bytes().to_vec()).collect(),
            ..SpawnRequest::default()
        }
    }

    #[test]
    fn digest_of_repeated_request_is_the_same() {
        let key = [7; 32];
        let first = command(&["A=1", "B=2"]).digest(&key);
        for env in [
            &["B=2", "A=1"][..],
            &["A=0", "B=2", "A=1"],
            &["A=1", "B=2", "TERM=vt100"],
        ] {
            assert_eq!(command(env).digest(&key), first, "{env:?}");
        }
        let elsewhere = SpawnRequest {
            tty: Some((80, 24)),
            timeout_ms: Some(1),
            ..command(&["A=1", "B=2"])
        };
        assert_eq!(elsewhere.digest(&key), first);
    }

    #[test]
    fn digest_of_another_request_differs() {
        let key = [7; 32];
        let first = command(&["A=1"]);
        let others = [
            command(&["A=2"]),
            command(&[]),
            SpawnRequest {
                job: "build-2".into(),
                ..first.clone()
            },
            SpawnRequest {
                argv: vec![b"make test".to_vec()],
                ..first.clone()
            },
            SpawnRequest {
                cwd: Some(b"/src".to_vec()),
                ..first.clone()
            },
            SpawnRequest {
                user: Some("ann".into()),
                ..first.clone()
            },
            SpawnRequest {
                stdin: true,
                ..first.clone()
            },
        ];
        for other in others {
            assert_ne!(other.digest(&key), first.digest(&key), "{other:?}");
        }
        assert_ne!(first.digest(&[8; 32]), first.digest(&key));
    }

    /// Turn records hold these digests. If the hash changed, retries of earlier requests would be
    /// refused as conflicts.
    #[test]
    fn digest_does_not_change_between_versions() {
        let hex = |request: &SpawnRequest| {
            let digest = blake3::Hash::from(request.digest(&[7; 32]));
            digest.to_hex().to_string()
        };
        assert!(hex(&command(&["A=1"])).starts_with("745550677e661900"));
        let full = SpawnRequest {
            job: "build".into(),
            argv: vec![b"make".to_vec(), vec![0xff, 0], vec![]],
            env: ["B=2", "TERM=x", "A=1", "A=3"].map(Vec::from).to_vec(),
            cwd: Some(b"/src".to_vec()),
            user: Some("ann:staff".into()),
            tty: Some((80, 24)),
            stdin: true,
            timeout_ms: Some(1),
        };
        assert_eq!(
            hex(&full),
            "53aa0a64370750139cbdc0faa576bc2f07820259aea10ede468b74af60282e62"
        );
    }
}
