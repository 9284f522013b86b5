//! The keys of the host reach the model, and no sandbox, fork or checkpoint.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use tidepool_cluster_tests::output::id_of;
use tidepool_cluster_tests::{StoreProcess, TestHost, issue_certificate, run_command};
use tidepool_proto::manifest::Manifest;
use tidepool_proto::{DomainKey, body};
use tidepool_store_client::{Client, ClientConfig, ClientIdentity};

use super::rig::{Providers, create_sandbox, run_program};

const FILE_KEY: &str = "sk-marker-in-a-file-of-the-host";
const VARIABLE_KEY: &str = "sk-marker-in-a-variable-of-the-host";
/// The agent holds this key. That a search finds it shows that the search works.
const OWN_KEY: &str = "sk-marker-of-the-agent";

type Found = BTreeSet<&'static str>;

fn find_keys(bytes: &[u8]) -> Found {
    let is_in = |key: &&str| memchr::memmem::find(bytes, key.as_bytes()).is_some();
    [FILE_KEY, VARIABLE_KEY, OWN_KEY]
        .into_iter()
        .filter(is_in)
        .collect()
}

/// Searches all writable memory of a process, which includes its environment.
fn search_memory(pid: u32) -> Found {
    let memory = File::open(format!("/proc/{pid}/mem")).unwrap();
    let maps = fs::read_to_string(format!("/proc/{pid}/maps")).unwrap();
    let search = |line: &str| {
        let (range, _) = line.split_once(' ').unwrap();
        let (start, end) = range.split_once('-').unwrap();
        let [start, end] = [start, end].map(|at| u64::from_str_radix(at, 16).unwrap());
        let mut bytes = vec![0; (end - start) as usize];
        memory.read_exact_at(&mut bytes, start).unwrap();
        find_keys(&bytes)
    };
    let writable = maps.lines().filter(|line| line.contains(" rw"));
    writable.flat_map(search).collect()
}

fn search_files(dir: &Path) -> Found {
    let search = |entry: fs::DirEntry| match entry.file_type().unwrap() {
        kind if kind.is_dir() => search_files(&entry.path()),
        kind if kind.is_file() => find_keys(&fs::read(entry.path()).unwrap()),
        _ => Found::new(),
    };
    fs::read_dir(dir)
        .unwrap()
        .flatten()
        .flat_map(search)
        .collect()
}

/// Decrypts the files and process images of all checkpoints of all sandboxes.
async fn search_checkpoints(client: Client, key: DomainKey) -> Found {
    let (mut open, mut known, mut found) = (Vec::new(), BTreeSet::new(), Found::new());
    for sandbox in client.sandboxes().await.unwrap() {
        for (_, _, manifest) in client.manifests(sandbox.id).await.unwrap() {
            let manifest = Manifest::decode(&manifest).unwrap();
            let spec = tidepool_proto::sealed::SealedRecord::decode(&manifest.spec).unwrap();
            found.extend(find_keys(&spec.open(&key).unwrap()));
            open.extend(manifest.links().filter(|link| link.0 != manifest.image.0));
        }
    }
    while !open.is_empty() {
        let mut names = open.split_off(open.len().saturating_sub(256));
        names.retain(|name| known.insert(*name));
        for (name, sealed) in names.iter().zip(client.get(&names).await.unwrap()) {
            found.extend(find_keys(&key.open(name, &sealed).unwrap()));
            open.extend(body::links(&sealed).unwrap());
        }
    }
    found
}

fn hash_key(key: &str) -> String {
    run_command("sh", &["-c", "printf %s $0 | sha256sum", key])[..64].to_owned()
}

#[test]
fn key_of_the_host_reaches_the_model_and_no_sandbox_fork_or_checkpoint() {
    let (providers, dir) = (
        Providers::start(),
        tempfile::tempdir_in("/var/tmp").unwrap(),
    );
    let [data, identity, key_file] = ["store", "identity", "key"].map(|n| dir.path().join(n));
    // Declared before the host and so dropped later: the host needs the store to clean up.
    let store = StoreProcess::start(&data, "127.0.0.1:0");
    fs::write(&key_file, format!("{FILE_KEY}\n")).unwrap();
    let mut host = TestHost::prepare();
    host.add_option("--store", &store.addr);
    host.add_option(
        "--store-identity",
        issue_certificate(&data, "host", &identity),
    );
    for (service, source) in [
        ("anthropic", format!("file:{}", key_file.display())),
        ("openai", "env:MARKER".into()),
        ("gemini", "env:MARKER".into()),
    ] {
        host.add_option(
            "--model-url",
            format!("{service}=http://{}", providers.addr),
        );
        host.add_option("--model-key", format!("{service}={source}"));
    }
    // The search must be able to read all memory of the fork.
    host.add_option("--without-shortcut", "lazy-memory");
    host.env = vec![("MARKER".into(), VARIABLE_KEY.into())];
    host.start();
    host.import_small();

    let other_url = format!("--model-url=gemini=http://{}/elsewhere", providers.addr);
    let id = create_sandbox(&host, "a", &[other_url]);
    let [file, variable] = [FILE_KEY, VARIABLE_KEY].map(hash_key);
    run_program(
        &host,
        "a",
        &format!("key_holder.py {file} {variable} {OWN_KEY}"),
    );
    host.cli(["fork", "a", "b"]).json();
    let fork = id_of(&host.cli(["sandbox", "show", "b"]).json());

    for id in [id, fork] {
        let in_memory: Found = host
            .processes(&id)
            .into_iter()
            .flat_map(search_memory)
            .collect();
        assert_eq!(in_memory, [OWN_KEY].into());
        assert_eq!(search_files(&host.upper_dir(&id)), [OWN_KEY].into());
    }
    let key = fs::read(host.state().join("domain.key")).unwrap();
    let in_checkpoints = tokio::runtime::Runtime::new().unwrap().block_on(async {
        let identity = ClientIdentity::load(&identity).unwrap();
        let config = ClientConfig::new(vec![store.addr.parse().unwrap()], identity);
        let client = Client::connect(config).await.unwrap();
        search_checkpoints(client, DomainKey::new(key.try_into().unwrap())).await
    });
    assert_eq!(in_checkpoints, [OWN_KEY].into());
    assert_eq!(find_keys(host.log().as_bytes()), Found::new());
}

#[test]
fn daemon_refuses_unusable_model_options_and_names_the_cause() {
    for (option, value, cause) in [
        ("--model-key", FILE_KEY, "begins with the name of a service"),
        (
            "--model-key",
            "openai=file:/no/such",
            "cannot read /no/such",
        ),
        ("--model-key", "mine=env:PATH", "mine has no URL"),
        ("--model-ca", "/etc/passwd", "holds no usable certificate"),
    ] {
        let mut host = TestHost::prepare();
        host.add_option(option, value);
        let log = host.start_refused();
        assert!(log.contains(cause) && !log.contains(FILE_KEY), "{log}");
        host.clear_options();
    }
}
