//! Round trips of messages, and rejected encodings.

use super::*;

fn requests() -> Vec<Request> {
    let spawn = SpawnRequest {
        job: "turn-7".into(),
        argv: vec![b"sh".to_vec(), b"-c".to_vec(), vec![0xff, b'x']],
        env: vec![b"A=b".to_vec()],
        cwd: Some(b"/tmp".to_vec()),
        user: Some("1000:100".into()),
        tty: Some((80, 24)),
        stdin: true,
        timeout_ms: Some(5),
    };
    vec![
        Request::Ping,
        Request::Spawn(spawn),
        Request::Spawn(SpawnRequest {
            job: "x".into(),
            ..SpawnRequest::default()
        }),
        Request::Attach {
            job: "a".into(),
            stdout_from: 1,
            stderr_from: u64::MAX,
        },
        Request::Stdin {
            offset: 9,
            data: vec![1, 2, 3],
        },
        Request::StdinClose,
        Request::Resize { cols: 1, rows: 2 },
        Request::Signal {
            job: "a".into(),
            signal: 15,
            scope: SignalScope::Session,
        },
        Request::List,
        Request::Forget { job: "a".into() },
    ]
}

fn events() -> Vec<Event> {
    vec![
        Event::Pong {
            version: "1".into(),
        },
        Event::Started {
            pid: 3,
            new: true,
            stdin_received: 4,
        },
        Event::Stdout {
            offset: 0,
            data: vec![0; 100],
        },
        Event::Stderr {
            offset: 5,
            data: vec![],
        },
        Event::Lost {
            stderr: true,
            from: 1,
            to: 2,
        },
        Event::Exited {
            status: ExitStatus::Signal(9),
            timed_out: true,
            stdout_len: 1,
            stderr_len: 2,
        },
        Event::Jobs(vec![JobInfo {
            job: "j".into(),
            pid: 1,
            tty: true,
            status: Some(ExitStatus::Code(-1)),
        }]),
        Event::Done,
        Event::Error {
            kind: ErrorKind::TooMany,
            text: "no".into(),
        },
        Event::Error {
            kind: ErrorKind::Conflict,
            text: "other".into(),
        },
    ]
}

#[test]
fn message_is_decoded_whole_and_refused_when_truncated() {
    for r in requests() {
        let bytes = r.encode();
        assert_eq!(Request::decode(&bytes).as_ref(), Ok(&r));
        for n in 0..bytes.len() {
            assert!(Request::decode(&bytes[..n]).is_err(), "{r:?} cut at {n}");
        }
    }
    for e in events() {
        let bytes = e.encode();
        assert_eq!(Event::decode(&bytes).as_ref(), Ok(&e));
        for n in 0..bytes.len() {
            assert!(Event::decode(&bytes[..n]).is_err(), "{e:?} cut at {n}");
        }
    }
}

#[test]
fn field_above_its_limit_is_refused() {
    let too_long = |len, max| Err(DecodeError::TooLong { len, max });
    let input = |len| Request::Stdin {
        offset: 0,
        data: vec![0; len],
    };
    assert_eq!(
        Request::decode(&input(MAX_DATA).encode()),
        Ok(input(MAX_DATA))
    );
    let bytes = input(MAX_DATA + 1).encode();
    assert_eq!(Request::decode(&bytes), too_long(MAX_DATA + 1, MAX_DATA));
    let spawn = Request::Spawn(SpawnRequest {
        job: "j".into(),
        cwd: Some(vec![b'/'; MAX_TEXT_BYTES + 1]),
        ..SpawnRequest::default()
    });
    assert_eq!(
        Request::decode(&spawn.encode()),
        too_long(MAX_TEXT_BYTES + 1, MAX_TEXT_BYTES)
    );
    for job in ["", "a b", "é", &"x".repeat(MAX_JOB_ID + 1)] {
        let forget = Request::Forget { job: job.into() };
        assert_eq!(
            Request::decode(&forget.encode()),
            Err(DecodeError::BadJobId)
        );
    }
}

#[test]
fn list_above_its_limit_is_refused() {
    let spawn = |arguments| {
        Request::Spawn(SpawnRequest {
            job: "j".into(),
            argv: vec![vec![]; arguments],
            ..SpawnRequest::default()
        })
    };
    assert!(Request::decode(&spawn(MAX_STRINGS).encode()).is_ok());
    assert!(Request::decode(&spawn(MAX_STRINGS + 1).encode()).is_err());
    let job = JobInfo {
        job: "j".into(),
        pid: 1,
        tty: false,
        status: None,
    };
    let jobs = |count| Event::Jobs(vec![job.clone(); count]).encode();
    assert!(Event::decode(&jobs(MAX_JOBS)).is_ok());
    assert!(Event::decode(&jobs(MAX_JOBS + 1)).is_err());
}

#[test]
fn malformed_message_is_refused_without_a_large_allocation() {
    // The largest length that a message can state: allocating it would end the process.
    let endless = [&[0xff; 9][..], &[1]].concat();
    // Encodings up to a length field: of `Spawn`, `Stdin`, `Forget`; then `Pong`, `Stdout`, `Jobs`.
    let tags_of_lists: [&[u8]; 3] = [&[1, 1, b'j'], &[3, 0], &[8]];
    for start in tags_of_lists {
        assert!(Request::decode(&[start, &endless].concat()).is_err());
    }
    for start in [&[0][..], &[2, 0], &[6]] {
        assert!(Event::decode(&[start, &endless].concat()).is_err());
    }
    let mut trailing = Request::Ping.encode();
    trailing.push(0);
    assert_eq!(Request::decode(&trailing), Err(DecodeError::Trailing(1)));
    // Any other byte in any place gives another message or an error.
    let requests = requests();
    for bytes in requests.iter().map(Request::encode) {
        for at in 0..bytes.len() {
            for byte in 0..=u8::MAX {
                let mut changed = bytes.clone();
                changed[at] = byte;
                let _ = (Request::decode(&changed), Event::decode(&changed));
            }
        }
    }
}

#[test]
fn long_error_text_is_truncated_between_characters() {
    let text = "é".repeat(MAX_TEXT_BYTES);
    let sent = Event::build_error(ErrorKind::Invalid, text).encode();
    let Ok(Event::Error { text, .. }) = Event::decode(&sent) else {
        panic!("an error event")
    };
    assert_eq!(text.len(), MAX_TEXT_BYTES);
}
